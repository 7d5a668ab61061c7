//! Puts the status of a slot into words. Every node produces the same text.

use std::time::Duration;

use shoal_api::escape;
use shoal_api::services::PendingCode;
use shoal_cluster::plan::placement::Obstacles;
use shoal_cluster::reports::attempts::Attempts;
use shoal_cluster::reports::task::TaskState;

use super::{Activity, Cause, ServiceStatus, SlotStatus};
use crate::describe::{attempts, conditions, failover, homes, pending, tasks, waits};

impl ServiceStatus<'_> {
    /// Explains why a slot is not steady, in a phrase that follows the slot's name.
    pub fn reason(&self, slot: &SlotStatus<'_>) -> Option<String> {
        let Self { views, service, .. } = *self;
        if slot.activity == Activity::Finished {
            return Some("has completed".to_owned());
        }

        Some(match slot.cause()? {
            Cause::Unreported => "is about to start".to_owned(),
            Cause::Stopping => "waits until its previous task has exited".to_owned(),
            Cause::Preparing(_) => "is pulling its image, or preparing its container".to_owned(),
            Cause::Starting(_) => "is starting, or its health check has not passed yet".to_owned(),
            Cause::Overdue(_) => {
                "has failed its health check since its start, and keeps running because it has data".to_owned()
            }
            Cause::CrashLoop(_) => "restarts repeatedly".to_owned(),
            Cause::Exited(past) if past.is_over() => attempts::given_up(past),
            Cause::Exited(past) => self.next_try(slot, past),
            Cause::NoNode(obstacles) => self.obstacles_text.get_or_init(|| self.no_node(obstacles)).clone(),
            Cause::Volume { reason, .. } => reason.clone(),
            Cause::HostPath(wait) => homes::describe(views, service, slot.number, *wait),
            Cause::Failover(node) => failover::waits_at(views, node),
            Cause::Agent(wait) => waits::on_node(service, *wait).to_owned(),
        })
    }

    /// Returns the error of the last task that has failed in a slot, even if the slot has recovered since.
    pub fn last_error(&self, slot: &SlotStatus<'_>) -> Option<String> {
        let reported = attempts::last_error(self.views, (self.service.id, slot.number));
        reported.map(|error| escape::line(&error)).or_else(|| tasks::error_of(self.views, slot.last_exit?))
    }

    fn next_try(&self, slot: &SlotStatus<'_>, past: &Attempts) -> String {
        let delay = self.service.spec.task.restart.delay(past.in_a_row);
        let left = delay.saturating_sub(Duration::from_millis(self.now_ms.saturating_sub(past.since_ms)));

        let last = attempts::last_of(self.views, (self.service.id, slot.number), past);
        let did = if last.is_some_and(|last| last.report.state == TaskState::Complete) { "ended" } else { "failed" };
        let times = attempts::counted(past.in_a_row, "time");
        format!("{did} {times}, next try in {} s", left.as_millis().div_ceil(1_000))
    }

    fn no_node(&self, obstacles: &Obstacles) -> String {
        let Self { views, service, .. } = *self;
        let why = pending::describe_obstacles(views, service, obstacles) + &waits::exclusive_note(views, service);
        conditions::blocking(views, service.id).fold(why, |why, node| format!("{why}; {node}"))
    }
}

impl SlotStatus<'_> {
    /// Returns the code by which clients know why a slot has no task. `None` if a task is on its way.
    pub fn pending_code(&self) -> Option<PendingCode> {
        if self.activity == Activity::Finished {
            return Some(PendingCode::RestartPolicy);
        }

        Some(match self.cause()? {
            Cause::Unreported
            | Cause::Stopping
            | Cause::Preparing(_)
            | Cause::Starting(_)
            | Cause::Overdue(_)
            | Cause::CrashLoop(_) => return None,
            Cause::Exited(_) => PendingCode::RestartPolicy,
            Cause::NoNode(obstacles) if obstacles.full > 0 => PendingCode::InsufficientResources,
            Cause::NoNode(_) => PendingCode::NoSuitableNode,
            Cause::Volume { is_node_full: true, .. } => PendingCode::InsufficientResources,
            Cause::Volume { .. } => PendingCode::Volume,
            Cause::HostPath(Some(wait)) if homes::needs_operator(wait) => PendingCode::DataConflict,
            Cause::HostPath(_) | Cause::Failover(_) | Cause::Agent(_) => PendingCode::WaitsOnNode,
        })
    }
}
