//! Collects the facts from which the plan decides where and when a backup runs, and selects what it saves.

use alloc::vec::Vec;

use super::Views;
use crate::id::NodeId;
use crate::intent::model::backups::BackupSchedule;
use crate::intent::model::service::{Service, ServiceSpec};
use crate::plan::backups::{Facts, Status};
use crate::reports::task::TaskState;

impl Views {
    /// Returns the status of a backup schedule at this time.
    pub fn backup_status<'a>(&'a self, schedule: &'a BackupSchedule, now_ms: u64) -> Status<'a> {
        let results = self.backups.results.iter().filter(|result| result.schedule == schedule.id);
        let results: Vec<_> = results.filter(|result| may_report(self, schedule, &result.node)).collect();
        let up = results.iter().map(|result| result.node).filter(|node| self.is_up(node)).collect();

        let candidates = match &schedule.spec.volume {
            Some(volume) => self.claims().node_of(volume).into_iter().collect(),
            None => self.members.iter().map(|member| member.id).filter(|id| may_save_state(self, id)).collect(),
        };

        Status::new(schedule, Facts { results, up, candidates }, now_ms)
    }

    /// Returns the spec that a backup of the cluster saves for a service.
    ///
    /// A restore must neither repeat an update that has failed nor promote a canary. But if only the new release
    /// serves, the backups of the volumes have its data, whatever the verdict says.
    pub fn saved_spec(&self, service: &Service) -> ServiceSpec {
        let outcome = self.outcome(&service.id);
        let tasks = self.tasks_of(&service.id).iter().map(|task| &task.report);
        let mut running = tasks.filter(|task| task.state == TaskState::Running);

        let is_replaced =
            running.clone().all(|task| task.revision == service.revision) && running.any(|task| task.proven.is_some());
        if is_replaced || outcome.verdict.is_completed() {
            service.spec.clone()
        } else {
            service.last_working(outcome).into_owned()
        }
    }
}

/// Any worker can write a result, so only the nodes that have had the credentials are believed.
fn may_report(views: &Views, schedule: &BackupSchedule, node: &NodeId) -> bool {
    schedule.spec.volume.as_ref().is_some_and(|volume| views.claims().node_of(volume) == Some(*node))
        || views.is_manager(node)
        || views.encrypted.current(&schedule.id).is_some_and(|content| views.encrypted.had_key(&content, node))
}

/// A backup of an outdated state would start a branch, or take the place of the current state.
///
/// All nodes must choose the same runner, so this uses only what they all see. The runner checks its knowledge itself.
fn may_save_state(views: &Views, node: &NodeId) -> bool {
    let is_isolated = views.failovers.get(node).is_some_and(|failover| failover.standing.is_isolated());
    let mut managers = views.members.iter().filter(|member| views.is_manager(&member.id));
    views.is_manager(node) && views.is_up(node) && (!is_isolated || managers.all(|manager| manager.state.is_up()))
}
