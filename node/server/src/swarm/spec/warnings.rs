//! Reports the settings of a service that are accepted but have no effect.

use bollard::models::ServiceSpec;

use super::{log, place};

/// Returns one warning for all settings without effect.
pub(crate) fn without_effect(spec: &ServiceSpec) -> Option<String> {
    let warnings: Vec<String> =
        [place::without_effect(spec), consistency(spec), log::without_effect(spec)].into_iter().flatten().collect();
    (!warnings.is_empty()).then(|| warnings.join("; "))
}

fn consistency(spec: &ServiceSpec) -> Option<String> {
    let mounts = spec.task_template.as_ref()?.container_spec.as_ref()?.mounts.as_ref()?;
    let is_set = mounts.iter().any(|mount| !matches!(mount.consistency.as_deref(), None | Some("" | "default")));
    is_set.then(|| "the consistency of a mount has no effect: mounts on Linux are always consistent".to_owned())
}
