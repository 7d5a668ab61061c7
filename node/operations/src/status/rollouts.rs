//! Decides what Docker's clients see of a rollout.

use bollard::models::ServiceUpdateStatus;
use shoal_api::timestamp::now_ms;
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::task::TaskState;

use super::ServiceStatus;
use crate::describe::rollouts;

/// Returns a service's `UpdateStatus`.
///
/// As in Swarm, a finished rollout is hidden once the service is written again. Otherwise a client that waits for the
/// new write would mistake the old result for its own. A paused rollout keeps its message, and shows its state again
/// when the only slots that are not running have failed.
pub fn update_status(views: &Views, service: &Service) -> Option<ServiceUpdateStatus> {
    let status = rollouts::status(views, service)?;
    let view = views.rollouts.get(&service.id)?;
    if !view.written_since || view.verdict.is_open() {
        return Some(status);
    }
    if !view.verdict.is_paused() {
        return None;
    }

    let is_shown = is_held_up(&ServiceStatus::of(views, service, now_ms()));
    Some(if is_shown { status } else { ServiceUpdateStatus { state: None, ..status } })
}

/// Returns `true` if some slots have no working task on their node, and all of those slots have a failed task.
fn is_held_up(status: &ServiceStatus<'_>) -> bool {
    let mut idle = status.open().filter(|slot| !slot.serving.is_some_and(|task| task.desired)).peekable();
    idle.peek().is_some() && idle.all(|slot| slot.tasks.iter().any(|task| task.report.state == TaskState::Failed))
}

#[cfg(test)]
mod tests {
    use bollard::models::ServiceUpdateStatusStateEnum as DockerState;
    use shoal_cluster::intent::model::update::Verdict;

    use super::*;
    use crate::describe::rollouts::tests::after;

    fn state(views: &Views) -> Option<Option<DockerState>> {
        update_status(views, &views.services[1]).map(|status| status.state)
    }

    #[test]
    fn next_write_hides_a_finished_rollout() {
        use Verdict::{Completed, Paused, Progressing, RollbackCompleted};
        for (verdict, told, later) in [
            (Progressing, DockerState::UPDATING, Some(Some(DockerState::UPDATING))),
            (Completed, DockerState::COMPLETED, None),
            (RollbackCompleted, DockerState::ROLLBACK_COMPLETED, None),
            (Paused, DockerState::PAUSED, Some(None)),
        ] {
            assert_eq!(state(&after(verdict, false)), Some(Some(told)));
            assert_eq!(state(&after(verdict, true)), later, "{verdict:?}");
        }
    }

    /// Without the paused state, the Docker CLI would wait forever for the failing slot.
    #[test]
    fn pause_reappears_when_only_failures_remain() {
        let mut views = after(Verdict::Paused, true);
        views.services[1].spec.replicas = 2;
        assert_eq!(state(&views), Some(None), "all slots are running");

        let web = views.services[1].id;
        let second =
            views.tasks.to_mut().iter_mut().find(|task| task.report.service == web && task.report.slot == 2).unwrap();
        second.report.state = TaskState::Failed;
        assert_eq!(state(&views), Some(Some(DockerState::PAUSED)));

        views.services[1].spec.replicas = 3;
        assert_eq!(state(&views), Some(None), "the third slot has not started yet");
    }
}
