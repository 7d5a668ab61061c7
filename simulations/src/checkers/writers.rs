//! Tells the checkers which tasks stop before their successors start. See
//! `docs/internals/rollouts.md#single-writer-moves`.

use shoal_cluster::intent::model::service::TaskSpec;
use shoal_cluster::intent::model::service::container::MountSource;
use shoal_cluster::intent::model::service::writers::Needs;
use shoal_cluster::intent::model::update::{Outcome, UpdateOrder, Verdict};
use shoal_cluster::{Cluster, ServiceId, TaskOrder};

/// Returns `true` if, according to this core's intent, the service must stop a task before the slot starts elsewhere.
///
/// This is independent of the agent's implementation of the rule. Fenced services have their own checker.
pub(super) fn stops_first(core: &Cluster, id: &ServiceId) -> bool {
    let Some(service) = core.intent().service(id) else { return false };
    let spec = &service.spec;

    let Outcome { verdict, has_worked } = core.intent().outcome(service);
    let may_start_previous = !has_worked && matches!(verdict, Verdict::Progressing | Verdict::Paused);
    let previous = service.base().filter(|_| may_start_previous);
    let writes = writes_data(&service.spec.task) || previous.is_some_and(|base| writes_data(&base.spec.task));

    writes && spec.update.order == UpdateOrder::StopFirst && !spec.mode.is_global() && !spec.is_fenced()
}

/// Returns `true` if a node may stop this task because the other side of a partition could replace it.
pub(super) fn yields_share(core: &Cluster, order: &TaskOrder) -> bool {
    let service = core.intent().service(&order.service);
    service.is_some_and(|service| service.spec.needs(&order.spec, core.intent().claims()) == Some(Needs::NoRival))
        && !core.membership().has_majority()
}

/// Returns `true` if a task has a writable share or bind mount. The workload never mounts sockets.
fn writes_data(task: &TaskSpec) -> bool {
    let mut writable = task.container.mounts.iter().filter(|mount| !mount.read_only);
    writable.any(|mount| match &mount.source {
        MountSource::Bind(_) | MountSource::BindSlave(_) => true,
        MountSource::Volume { name, .. } => {
            name.as_ref().is_some_and(|name| task.container.volume_options.contains_key(name))
        }
        MountSource::Tmpfs { .. } => false,
    })
}
