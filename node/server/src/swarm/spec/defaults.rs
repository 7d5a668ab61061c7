//! Hides the default values that a client did not write, as Docker does unless a request has `insertDefaults`.
//!
//! shoal stores every setting with its value. The verbatim fields of a spec record which settings were omitted.

use bollard::models::{
    ServiceSpec as DockerSpec, ServiceSpecRollbackConfigOrderEnum as RollbackOrder, TaskSpec as DockerTaskSpec,
};
use shoal_cluster::intent::model::verbatim::Verbatim;

/// The verbatim field that lists the omitted settings. Unlike the other fields, it is not a JSON pointer.
const OMITTED: &str = "omitted";

/// Records the settings that `given` leaves to their defaults.
pub(super) fn record(given: &DockerSpec, verbatim: &mut Verbatim) {
    let task = given.task_template.as_ref();
    let container = task.and_then(|task| task.container_spec.as_ref());
    let restart = task.and_then(|task| task.restart_policy.as_ref());
    let rollback_order = given.rollback_config.as_ref().map(|rollback| rollback.order);
    let settings = [
        ("update", given.update_config.is_none()),
        ("rollback", given.rollback_config.is_none()),
        ("update-monitor", given.update_config.as_ref().is_some_and(|update| update.monitor.unwrap_or(0) == 0)),
        ("rollback-monitor", given.rollback_config.as_ref().is_some_and(|back| back.monitor.unwrap_or(0) == 0)),
        ("rollback-order", matches!(rollback_order, Some(None | Some(RollbackOrder::EMPTY)))),
        ("restart", restart.is_none()),
        ("delay", restart.is_some_and(|restart| restart.delay.is_none())),
        ("grace", container.is_some_and(|container| container.stop_grace_period.is_none())),
        ("privileges", container.is_some_and(|container| container.privileges.is_none())),
        ("placement", task.is_some_and(|task| task.placement.is_none())),
        ("resources", task.is_some_and(|task| task.resources.is_none())),
    ];

    let omitted: Vec<&str> = settings.into_iter().filter(|(_, is_omitted)| *is_omitted).map(|(name, _)| name).collect();
    if !omitted.is_empty() {
        verbatim.insert(OMITTED.to_owned(), omitted.join(" "));
    }
}

/// Removes the omitted settings from `shown`. `written` is the spec that `verbatim` belongs to. After an automatic
/// rollback, `shown` can have other values, which are kept.
pub(crate) fn hide_defaults(shown: &mut DockerSpec, written: &DockerSpec, verbatim: &Verbatim) {
    for setting in omitted(verbatim) {
        match setting {
            "update" => hide(&mut shown.update_config, &written.update_config),
            "rollback" => hide(&mut shown.rollback_config, &written.rollback_config),
            "update-monitor" => {
                if let (Some(update), Some(written)) = (&mut shown.update_config, &written.update_config) {
                    hide(&mut update.monitor, &written.monitor);
                }
            }
            "rollback-monitor" => {
                if let (Some(rollback), Some(written)) = (&mut shown.rollback_config, &written.rollback_config) {
                    hide(&mut rollback.monitor, &written.monitor);
                }
            }
            // Docker shows this default. A client would write it back, and it would stop following the update's order.
            "rollback-order" => {
                if let (Some(rollback), Some(written)) = (&mut shown.rollback_config, &written.rollback_config) {
                    hide(&mut rollback.order, &written.order);
                }
            }
            _ => {}
        }
    }

    if let (Some(task), Some(written_task)) = (&mut shown.task_template, &written.task_template) {
        hide_task_defaults(task, written_task, verbatim);
    }
}

/// Like [`hide_defaults`], but for a task template.
pub(super) fn hide_task_defaults(task: &mut DockerTaskSpec, written_task: &DockerTaskSpec, verbatim: &Verbatim) {
    for setting in omitted(verbatim) {
        match setting {
            "restart" => hide(&mut task.restart_policy, &written_task.restart_policy),
            "placement" => hide(&mut task.placement, &written_task.placement),
            "resources" => hide(&mut task.resources, &written_task.resources),
            "delay" => {
                if let (Some(restart), Some(written)) = (&mut task.restart_policy, &written_task.restart_policy) {
                    hide(&mut restart.delay, &written.delay);
                }
            }
            "grace" => {
                if let (Some(container), Some(written)) = (&mut task.container_spec, &written_task.container_spec) {
                    hide(&mut container.stop_grace_period, &written.stop_grace_period);
                }
            }
            "privileges" => {
                if let (Some(container), Some(written)) = (&mut task.container_spec, &written_task.container_spec) {
                    hide(&mut container.privileges, &written.privileges);
                }
            }
            // The setting is not part of the template, or a newer release recorded it.
            _ => {}
        }
    }
}

fn omitted(verbatim: &Verbatim) -> impl Iterator<Item = &str> {
    verbatim.get(OMITTED).into_iter().flat_map(|list| list.split(' '))
}

fn hide<T: PartialEq>(shown: &mut Option<T>, default: &Option<T>) {
    if shown == default {
        *shown = None;
    }
}
