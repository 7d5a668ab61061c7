//! Checks the templates in a spec that the conversion of a single field cannot check.

use std::collections::BTreeSet;

use bollard::models::ServiceSpec as DockerSpec;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::MountSource;
use shoal_cluster::{ServiceId, Views};
use shoal_engine::executor::template::{self, PlaceholderError};

use crate::http::error::abbreviate;
use crate::http::spec_error::AcceptError;

/// A text in which nodes expand only simple placeholders.
struct SimpleTemplate<'a> {
    field: &'static str,
    /// The target of the mount, for messages. The text itself may contain a password.
    mount: &'a str,
    text: &'a str,
}

/// Limits the total cost of the templates, before each field runs its own templates to validate them.
pub(super) fn check_cost(spec: &DockerSpec) -> Result<(), AcceptError> {
    let Some(container) = spec.task_template.as_ref().and_then(|task| task.container_spec.as_ref()) else {
        return Ok(());
    };

    let mut texts: Vec<&String> = container.env.iter().flatten().filter(|it| template::is_template(it)).collect();
    for mount in container.mounts.iter().flatten() {
        texts.extend(&mount.source);
        let driver = mount.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
        if let Some(options) = driver.and_then(|driver| driver.options.as_ref()) {
            texts.extend(options.values());
        }
    }

    template::check_cost(container.hostname.as_ref(), &texts)
        .map_err(|reason| AcceptError::Invalid { field: "ContainerSpec", reason })
}

/// Rejects a template that a node would leave unexpanded in a mount target, a volume label or the options of a share.
///
/// Earlier releases stored such texts, so an update of the service `updated` may keep them. The check needs that
/// service, and is therefore not a part of the offline validation.
pub(crate) fn check_placeholders(
    views: &Views,
    updated: Option<&ServiceId>,
    spec: &ServiceSpec,
) -> Result<(), AcceptError> {
    // All versions count, because a client reads an earlier version after a rollback, and may write one back.
    let mut stored = BTreeSet::new();
    if let Some(service) = updated.and_then(|id| views.service(id)) {
        for (_, version) in service.versions() {
            stored.extend(simple_templates(views, version).into_iter().map(|found| (found.field, found.text)));
        }
    }

    for SimpleTemplate { field, mount, text } in simple_templates(views, spec) {
        let Err(error) = template::parse(text) else { continue };
        if stored.contains(&(field, text)) {
            continue;
        }

        let detail = match error {
            PlaceholderError::Unclosed(_) => "a {{ has no closing }}".to_owned(),
            other => other.to_string(),
        };
        let reason = format!("the mount at {} can have only simple placeholders here: {detail}", abbreviate(mount));
        return Err(AcceptError::Invalid { field, reason });
    }
    Ok(())
}

fn simple_templates<'a>(views: &Views, spec: &'a ServiceSpec) -> Vec<SimpleTemplate<'a>> {
    let container = &spec.task.container;
    let mut found = Vec::new();
    for mount in &container.mounts {
        let target = mount.target.as_str();
        found.push(SimpleTemplate { field: "Mounts.Target", mount: target, text: target });

        let MountSource::Volume { name, labels, .. } = &mount.source else { continue };
        for text in labels.values() {
            found.push(SimpleTemplate { field: "VolumeOptions.Labels", mount: target, text });
        }

        // The options of a share from `volume create` are copied into the spec, but its author has not written them.
        if let Some(name) = name
            && let Some(share) = container.volume_options.get(name)
            && views.shares.get(name) != Some(share)
        {
            for text in [&share.device, &share.options] {
                found.push(SimpleTemplate { field: "DriverConfig.Options", mount: target, text });
            }
        }
    }
    found
}
