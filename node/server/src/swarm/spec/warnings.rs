//! Reports the settings of a service that are accepted but have no effect.

use std::collections::BTreeSet;

use bollard::models::ServiceSpec;
use shoal_api::cron;
use shoal_api::labels::{self, Place};
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::service::https::{self, HTTPS_LABEL};
use shoal_engine::https::certificates::status::route_warning;

use super::log;

/// Returns one warning for all settings without effect.
pub(crate) fn without_effect(spec: &ServiceSpec) -> Option<String> {
    let warnings: Vec<String> = [consistency(spec), log::without_effect(spec)].into_iter().flatten().collect();
    (!warnings.is_empty()).then(|| warnings.join("; "))
}

/// Returns one warning for each label that has no effect, or another effect than its author probably expects.
pub(crate) fn label_warnings(spec: &ServiceSpec) -> Vec<String> {
    let name = spec.name.as_deref().unwrap_or_default();
    let mut warnings = Vec::new();
    if let Some(own) = &spec.labels {
        warnings.extend(labels::without_effect(Place::Service, name, own));
        warnings.extend(cron::warning(name, own, now_ms()));

        // The command itself reports an invalid label.
        let routes = own.get(HTTPS_LABEL).and_then(|label| https::parse(label).ok()).unwrap_or_default();
        let hosts: BTreeSet<&str> = routes.iter().map(|(route, _)| route.host.as_str()).collect();
        warnings.extend(hosts.into_iter().filter_map(route_warning).map(|text| format!("service {name}: {text}")));
    }

    if let Some(container) = spec.task_template.as_ref().and_then(|task| task.container_spec.as_ref()) {
        warnings.extend(labels::without_effect(Place::Task, name, container.labels.iter().flatten()));
    }
    warnings
}

fn consistency(spec: &ServiceSpec) -> Option<String> {
    let mounts = spec.task_template.as_ref()?.container_spec.as_ref()?.mounts.as_ref()?;
    let is_set = mounts.iter().any(|mount| !matches!(mount.consistency.as_deref(), None | Some("" | "default")));
    is_set.then(|| "the consistency of a mount has no effect: mounts on Linux are always consistent".to_owned())
}
