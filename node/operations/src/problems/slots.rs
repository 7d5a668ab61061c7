//! Explains why a slot has no running task, and chooses the command that helps.

#[cfg(test)]
mod tests;

use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::reports::task::{End, TaskState};
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, Views};

use super::{Fix, placement, reporters};
use crate::describe::advice::{Change, Edit};
use crate::describe::attempts;
use crate::describe::names::node_name;
use crate::status::{Cause, ServiceStatus, SlotStatus};

/// The shortest start period that is advised for an overdue task.
const START_PERIOD_MINUTES: u64 = 10;

pub(super) fn cause(status: &ServiceStatus<'_>, slot: &SlotStatus<'_>) -> String {
    let name = name(status.views, status.service, slot.number);
    let reason = status.reason(slot).unwrap_or_else(|| "runs again".to_owned());
    match status.last_error(slot) {
        Some(error) => format!("{name}: {reason}. Last error: {error}"),
        None => format!("{name}: {reason}"),
    }
}

/// Chooses the next step for a slot that does not work.
pub(super) fn fix(status: &ServiceStatus<'_>, slot: &SlotStatus<'_>) -> Fix {
    let ServiceStatus { views, service, .. } = *status;
    let found = match slot.cause() {
        Some(Cause::Overdue(_)) => Some(longer_start_period(views, service, slot.number)),
        Some(Cause::HostPath(Some(wait))) => Some(placement::for_home(views, service, slot.number, wait)),
        Some(Cause::NoNode(_) | Cause::Volume { .. }) if slot.is_unplaced() => {
            placement::fix(views, service, slot.number)
        }
        Some(
            Cause::Unreported
            | Cause::Stopping
            | Cause::Preparing(_)
            | Cause::Starting(_)
            | Cause::CrashLoop(_)
            | Cause::Exited(_)
            | Cause::NoNode(_)
            | Cause::Volume { .. }
            | Cause::HostPath(None)
            | Cause::Failover(_)
            | Cause::Agent(_),
        )
        | None => slot.last_exit.map(|task| after_exit(views, service, task)),
    };

    match found {
        Some(fix) => fix,
        None if status.without_node.is_some() => Fix::new("Add a suitable node. List the nodes:", "shoal node ls"),
        None => explain("Show all details of this task:", views, service, slot.number),
    }
}

/// Returns the name by which `shoal why` knows a slot.
pub(super) fn name(views: &Views, service: &Service, slot: u32) -> String {
    match views.assignments.get(&(service.id, slot)) {
        Some(node) if service.spec.mode.is_global() => format!("{}.{}", service.spec.name, node_name(views, node)),
        _ => format!("{}.{slot}", service.spec.name),
    }
}

/// Names a task and its node, as in `web.2 on node-a`.
pub(super) fn task_on_node(views: &Views, service: &Service, task: &TaskView) -> String {
    format!("{} on {}", name(views, service, task.report.slot), node_name(views, &task.node))
}

/// Returns the fix for a slot whose task is overdue.
pub(super) fn longer_start_period(views: &Views, service: &Service, slot: u32) -> Fix {
    let check = service.spec.task.health.as_ref();
    let current_ms = check.and_then(|check| check.start_period_ms).unwrap_or(0);
    let period = format!("{}m", (2 * current_ms.div_ceil(60_000)).max(START_PERIOD_MINUTES));

    let edit = Edit::Set("healthcheck.start_period", &period);
    let change = Change::update(&service.spec, &format!("--health-start-period {period}"), &[edit]);
    let purpose = format!(
        "`shoal why {}` shows the output of the check. Any other update stops the task, even during an import. If it \
         only needs more time, raise start_period",
        name(views, service, slot)
    );
    Fix::change(&purpose, change)
}

/// Chooses the command for a service whose task has exited by itself.
pub(super) fn after_exit(views: &Views, service: &Service, task: &TaskView) -> Fix {
    let report = &task.report;
    if report.end() == Some(End::Interrupted) {
        explain("The task was interrupted, usually by a reboot. Show its state:", views, service, report.slot)
    } else if can_roll_back(views, service) && report.revision == service.revision {
        Fix::roll_back(service)
    } else if reporters(views, Symptom::OomKills(service.id)).any(|(node, _)| *node == task.node) {
        more_memory(views, service, &task.node)
    } else if report.is_stopped_server() && attempts::end_of(views, report).is_some() {
        restart_always(service)
    } else if report.end() == Some(End::Unhealthy) {
        explain("Read the output of the health check:", views, service, report.slot)
    } else if report.outcome() == TaskState::Complete && !service.spec.mode.is_job() {
        let advice = "A server must stay in the foreground, and periodic work needs a schedule or a restart delay of \
                      30 s. Read the output of the tasks:";
        Fix { advice: advice.to_owned(), ..Fix::read_logs(service) }
    } else if report.may_have_run() {
        Fix::read_logs(service)
    } else {
        let advice = "The task could not start, so it has no logs. Compare the error with the settings:";
        Fix::new(advice, format!("shoal service inspect {}", service.spec.name))
    }
}

/// Returns the command for a server that has exited with code 0 and is not restarted.
pub(super) fn restart_always(service: &Service) -> Fix {
    let edit = Edit::Set("deploy.restart_policy.condition", "any");
    let change = Change::update(&service.spec, "--force --restart-condition any", &[edit]);
    Fix::change("Check that the server stays in the foreground, and restart it after every exit", change)
}

/// Returns `true` during an unfinished update. A second rollback would bring back the version that has just failed.
pub(super) fn can_roll_back(views: &Views, service: &Service) -> bool {
    let is_update = service.rollout.is_some_and(|rollout| !rollout.backward) && !service.spec.mode.is_job();
    is_update && matches!(views.verdict(&service.id), Verdict::Paused | Verdict::Progressing)
}

/// Returns the limit that has caused a service's OOM kills on a node, or `None` if that node was full.
pub(super) fn reached_limit(views: &Views, service: &Service, node: &NodeId) -> Option<u64> {
    if reporters(views, Symptom::NodeFull(service.id)).any(|(reporter, _)| reporter == node) {
        return None;
    }
    service.spec.task.limits.memory_bytes
}

pub(super) fn more_memory(views: &Views, service: &Service, node: &NodeId) -> Fix {
    let Some(limit) = reached_limit(views, service, node) else {
        return Fix::free_memory();
    };

    let doubled = format!("{}m", limit.div_ceil(1 << 20) * 2);
    let edit = Edit::Set("deploy.resources.limits.memory", &doubled);
    let change = Change::update(&service.spec, &format!("--limit-memory {doubled}"), &[edit]);
    Fix::change("Unless the application has a leak, raise the limit", change)
}

fn explain(advice: &str, views: &Views, service: &Service, slot: u32) -> Fix {
    Fix::new(advice, format!("shoal why {}", name(views, service, slot)))
}
