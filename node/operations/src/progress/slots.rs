//! Translates the status of a slot into the stage that it has reached on its way to the current version.

use shoal_api::progress::{SlotProgress, Stage, TaskFailure};
use shoal_api::services::PendingCode;
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::{Reserved, RestartCondition, RestartPolicy};
use shoal_cluster::plan::volumes::VolumeAffinity;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::reports::waits::Wait;
use shoal_cluster::view::TaskView;

use crate::describe::{attempts, tasks};
use crate::status::{Activity, Cause, ServiceStatus, SlotStatus};

/// An exit with code 0 after this time is no crash, because workers exit to be restarted with fresh memory.
const WORK_MS_MIN: u64 = 30_000;

pub(super) struct Slot<'s, 'a> {
    views: &'a Views,
    pub(super) status: &'s SlotStatus<'a>,
    pub(super) stage: Stage,
    /// The task that is at this stage.
    task: Option<&'a TaskView>,
    /// The last exit, unless it belongs to an earlier use of the same revision.
    exit: Option<&'a TaskView>,
}

impl<'s, 'a> Slot<'s, 'a> {
    /// `is_mixed` means that a task of any version will do. `may_get_room` means that a job will release resources.
    pub(super) fn of(
        service: &ServiceStatus<'a>,
        status: &'s SlotStatus<'a>,
        is_mixed: bool,
        may_get_room: bool,
    ) -> Self {
        let views = service.views;
        let is_wanted = |task: &&TaskView| {
            let stays = task.desired || (is_mixed && status.cause() == Some(&Cause::Agent(Wait::Turn)));
            stays && task.reachable && task.report.state == TaskState::Running && (is_mixed || service.is_current(task))
        };
        // A task that follows a crash counts as running too. The client watches it for the monitor period.
        let running = status.serving.filter(is_wanted).or_else(|| status.tasks.iter().find(is_wanted));
        let keeps_old_task = !views.verdict(&service.service.id).is_open()
            && status.serving.is_some_and(|task| !service.is_current(task));

        let (stage, task) = match (&status.activity, status.cause()) {
            (Activity::Finished, _) => (Stage::Completed, None),
            _ if running.is_some() => (Stage::Running, running),
            (Activity::GivenUp(_), _) | (_, Some(Cause::Exited(_) | Cause::Overdue(_))) if keeps_old_task => {
                (Stage::Outdated, None)
            }
            (Activity::GivenUp(_), _) => (Stage::GivenUp, None),
            (_, None | Some(Cause::Agent(Wait::Turn))) => (Stage::Waiting, None),
            (_, Some(Cause::Preparing(task))) => (Stage::Preparing, Some(*task)),
            (_, Some(Cause::Overdue(task))) if service.is_current(task) => (Stage::Overdue, Some(*task)),
            (_, Some(Cause::Starting(task))) if service.is_current(task) => (Stage::Starting, Some(*task)),
            (_, Some(Cause::Exited(_))) => (Stage::Restarting, None),
            _ if status.pending_code() == Some(PendingCode::DataConflict) => (Stage::DataConflict, None),
            _ if is_blocked(service, status, may_get_room) => (Stage::Blocked, None),
            _ => (Stage::Pending, None),
        };

        let exit = status.last_exit.filter(|_| views.attempts.contains_key(&(service.service.id, status.number)));
        Self { views, status, stage, task, exit }
    }

    pub(super) fn running(&self) -> Option<&'a TaskView> {
        if self.stage == Stage::Running { self.task } else { None }
    }

    /// Returns `true` for the slot's running task, or for the task that serves it until it has one.
    pub(super) fn relies_on(&self, task: &TaskView) -> bool {
        let needed = self.running().or(self.status.serving);
        self.stage != Stage::Completed && needed.is_some_and(|needed| needed.report.id == task.report.id)
    }

    /// In a paused update, the running task can have the earlier version.
    pub(super) fn has_started(&self, service: &ServiceStatus<'_>) -> bool {
        self.running().is_some_and(|task| service.is_current(task))
            || self.exit.is_some_and(|task| task.report.may_have_run())
    }

    /// A task that is taken for a server has completed too, because only the client knows that it should exit.
    pub(super) fn has_completed(&self) -> bool {
        self.stage == Stage::Completed || self.exit.is_some_and(|task| task.report.state == TaskState::Complete)
    }

    /// Returns the task whose failure explains why the slot has not arrived.
    pub(super) fn failed_task(&self) -> Option<&'a TaskView> {
        match self.stage {
            Stage::Running | Stage::Completed => None,
            Stage::Overdue => self.task,
            _ => self.exit.filter(|task| task.report.outcome() == TaskState::Failed),
        }
    }

    pub(super) fn progress(&self) -> SlotProgress {
        let crash = self.exit.filter(|task| self.stage != Stage::Completed && !has_done_its_work(task));
        SlotProgress {
            number: self.status.number,
            stage: self.stage,
            task: self.task.map(|task| task.report.id.to_string()),
            is_served: self.status.serving.is_some(),
            is_steady: self.status.activity == Activity::Steady,
            crash: crash.map(|task| describe_failure(self.views, task)),
        }
    }
}

pub(super) fn lacks_resources(slot: &SlotStatus<'_>) -> bool {
    slot.pending_code() == Some(PendingCode::InsufficientResources)
}

/// Returns `true` if nothing that is in progress would give a slot its task.
fn is_blocked(service: &ServiceStatus<'_>, slot: &SlotStatus<'_>, may_get_room: bool) -> bool {
    let ServiceStatus { views, service, .. } = *service;
    if lacks_resources(slot) {
        return !may_get_room;
    }

    match slot.cause() {
        // The service that creates the volume may still be pulling its image.
        Some(Cause::Volume { .. }) => {
            let affinity = views.slot_affinities.get(&(service.id, slot.number));
            match affinity.or_else(|| views.volume_affinities.get(&service.id)) {
                Some(VolumeAffinity::Waits { maker, .. }) => views.assignments.slots(maker).next().is_none(),
                _ => true,
            }
        }
        Some(Cause::Agent(Wait::Resources | Wait::Room | Wait::Addresses)) => {
            !views.tasks.iter().any(|task| Some(task.node) == slot.node && is_leaving(views, task))
        }
        Some(Cause::Agent(wait)) => matches!(wait, Wait::VolumeElsewhere | Wait::NoMajority | Wait::Key),
        Some(Cause::NoNode(_) | Cause::HostPath(_) | Cause::Failover(_)) => true,
        _ => false,
    }
}

/// Returns `true` if a task is stopping, or stops once its successor on another node runs.
fn is_leaving(views: &Views, task: &TaskView) -> bool {
    let report = &task.report;
    let is_moving = !task.desired && views.assignments.get(&(report.service, report.slot)).is_some();
    report.state == TaskState::Stopping || (report.state == TaskState::Running && is_moving)
}

/// Returns `true` if a job that reserves resources is at work. It releases them when it has completed.
pub(super) fn may_get_room(views: &Views) -> bool {
    let mut jobs = views.completed.keys().filter_map(|id| views.service(id));
    jobs.any(|job| {
        job.spec.reserved != Reserved::default()
            && views.tasks_of(&job.id).iter().any(|task| task.reachable && !task.report.state.is_final())
    })
}

/// Returns `false` if a restart policy limits the number of attempts after a failure.
pub(super) fn keeps_trying(policy: &RestartPolicy) -> bool {
    policy.condition != RestartCondition::None && policy.attempts_max.is_none()
}

/// Both times come from the clock of the task's node.
fn has_done_its_work(task: &TaskView) -> bool {
    let report = &task.report;
    let lifetime_ms = report.origin.map_or(0, |origin| report.since_ms.saturating_sub(origin.created_ms));
    report.state == TaskState::Complete && lifetime_ms >= WORK_MS_MIN
}

pub(super) fn describe_failure(views: &Views, task: &TaskView) -> TaskFailure {
    let parts = tasks::error_of(views, task).into_iter().chain(attempts::end_of(views, &task.report));
    TaskFailure {
        task: task.report.id.to_string(),
        error: parts.reduce(|error, end| format!("{error}; {end}")),
        is_overdue: task.report.is_overdue(),
    }
}

#[cfg(test)]
mod tests {
    use shoal_api::progress::{Write, WriteResult};
    use shoal_cluster::plan::host_paths::PathObstacle;
    use shoal_engine::testing::cluster::views;

    use super::*;
    use crate::describe::ties::tests::{DB, add_wait};

    #[test]
    fn only_some_waits_of_a_node_end_by_themselves() {
        for (wait, expected) in [
            (Wait::SecondWriter, WriteResult::DataConflict),
            (Wait::NoMajority, WriteResult::Blocked),
            (Wait::OtherWriter, WriteResult::Running),
            (Wait::VolumeHeld, WriteResult::Running),
        ] {
            let mut views = views();
            views.tasks.to_mut().clear();
            add_wait(&mut views, PathObstacle::SecondWriter);
            views.waits.insert((views.services[DB].id, 1), wait);
            views.services[DB].spec.replicas = 1;

            let progress = crate::progress::of(&views, &views.services[DB], Write::default(), 0);
            assert_eq!(progress.result, expected, "{wait:?}");
            assert!(progress.reason.is_some(), "{wait:?}");
        }
    }
}
