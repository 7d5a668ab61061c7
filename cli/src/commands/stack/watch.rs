//! Follows one service through a deployment: from waiting for its dependencies until it has converged or failed.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bollard::models::{Service, Task};
use shoal_client::Client;
use shoal_compose::{Condition, Dependency};
use tokio::time::timeout;

use super::board::Row;
use super::guard::is_rolling_back;
use super::order::{self, Failure, Observed};
use super::step::Step;
use crate::commands::output::Output;
use crate::commands::service::canary::CanaryWatch;
use crate::commands::service::crash_loop::{self, CrashLoop};
use crate::commands::service::overwritten::kept_by_rollback;
use crate::commands::service::{Progress, Stability, failure};

/// Maximum number of starting tasks that are inspected in one poll.
const INSPECTED_MAX: usize = 3;
/// How long to wait for a task's node, which may be down.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);

/// One service of a deployment.
#[derive(Debug)]
pub(super) struct Watch<'a> {
    pub(super) name: String,
    /// The step that deploys the service, until it has been executed.
    pub(super) step: Option<Step>,
    /// The service's ID, once the step has been executed.
    pub(super) id: Option<String>,
    /// The dependency that the step is waiting for.
    pub(super) waits_for: Option<&'a Dependency>,
    /// Whether other services wait for this service to complete.
    one_shot: bool,
    pub(super) progress: Option<Progress>,
    stability: Stability,
    crashes: CrashLoop,
    /// Whether a rollback of the update has started.
    has_seen_rollback: bool,
    /// The end of the message about a rollback, which names the restrictions that it keeps.
    kept: String,
    pub(super) canary: CanaryWatch,
    pub(super) outcome: Option<Result<(), Failure>>,
    reported: failure::Reported,
}

impl Watch<'_> {
    pub(super) fn new(step: Step, one_shot: bool) -> Self {
        Self {
            name: step.name.clone(),
            step: Some(step),
            id: None,
            waits_for: None,
            one_shot,
            progress: None,
            stability: Stability::default(),
            crashes: CrashLoop::default(),
            has_seen_rollback: false,
            kept: String::new(),
            canary: CanaryWatch::default(),
            outcome: None,
            reported: failure::Reported::default(),
        }
    }

    /// Records the current state of the service. Returns `true` if this has changed its outcome.
    pub(super) fn observe(&mut self, service: Option<&Service>, tasks: &[Task], has_timeout: bool) -> bool {
        self.progress = service.map(|service| Progress::of(service, tasks).with_canary(self.canary.status.as_ref()));

        // Scaling replaces the status of a rollback with an ordinary update to the previous version, which succeeds.
        if service.is_some_and(is_rolling_back) {
            self.has_seen_rollback = true;
            self.kept = service.map_or_default(kept_by_rollback);
        } else if let Some(progress) = &mut self.progress {
            progress.is_rolled_back |= self.has_seen_rollback;
        }

        let outcome = match service.zip(self.progress.as_ref()) {
            None => Some(Err(Failure::Removed)),
            Some((service, progress)) => {
                let is_stable = self.stability.observe(progress, service, tasks);
                let has_succeeded = if self.one_shot { progress.has_completed } else { is_stable };
                // A database may listen on loopback for as long as it loads its first data, so --timeout decides.
                let failure = order::failure(progress, self.one_shot)
                    .filter(|failure| !(has_timeout && matches!(failure, Failure::Unreachable(_))));
                failure.map(Err).or(has_succeeded.then_some(Ok(())))
            }
        };

        // A failure is final. A service that has converged can still fail while other services are deployed.
        let has_changed = outcome.is_some() && outcome != self.outcome && !self.has_failed();
        if has_changed {
            self.outcome = outcome;
        }
        has_changed
    }

    /// Fails a service without an outcome if its tasks keep exiting. Returns the task that has exited last.
    pub(super) fn check_crashes<'t>(&mut self, now: Instant, service: &Service, tasks: &'t [Task]) -> Option<&'t Task> {
        if self.outcome.is_some() {
            return None;
        }

        let task = self.crashes.observe(now, service, tasks)?;
        self.outcome = Some(Err(Failure::CrashLoop));
        Some(task)
    }

    /// Forgets the exits so far, because they may have had a cause outside of this service.
    pub(super) fn excuse_crashes(&mut self) {
        self.crashes = CrashLoop::default();
    }

    /// Returns `true` if the service is on its way, so that services which need it may still fail.
    pub(super) fn is_starting(&self) -> bool {
        self.outcome.is_none() && self.progress.as_ref().is_some_and(Progress::is_starting)
    }

    /// Counts the service as started if a task that is not healthy yet runs its command. Peers may become healthy only
    /// after the services that depend on them have been deployed.
    pub(super) async fn check_starting_tasks(&mut self, client: &Client) {
        let Some(progress) = self.progress.as_mut().filter(|progress| !progress.has_started) else { return };
        let ids: Vec<String> = progress.starting().iter().take(INSPECTED_MAX).cloned().collect();

        for id in ids {
            if let Ok(Ok(container)) = timeout(INSPECT_TIMEOUT, client.container(&id)).await
                && container.state.running == Some(true)
            {
                progress.has_started = true;
                return;
            }
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(self.outcome, Some(Err(_)))
    }

    pub(super) fn observed(&self) -> Observed {
        Observed::new(self.progress.as_ref(), self.has_failed())
    }

    /// Reports the newest failed task, unless its error has been reported. A task in `earlier` failed before the
    /// deployment, and is reported only if it is the reason for the wait.
    pub(super) async fn report_task(
        &mut self,
        tasks: &[Task],
        earlier: &BTreeSet<String>,
        client: &Client,
        output: &mut Output,
    ) {
        let progress = self.progress.as_ref().filter(|progress| !progress.is_done());
        let cause = progress.and_then(|progress| progress.failed_task.as_ref());
        let is_relevant = |task: &&Task| task.id.as_ref().is_some_and(|id| !earlier.contains(id) || Some(id) == cause);
        if let Some(task) = failure::newest(tasks.iter().filter(is_relevant)) {
            self.reported.add(&self.name, task, client, output).await;
        }
    }

    /// Returns the message for a service that has failed, with the command to run next.
    pub(super) fn failure_message(&self) -> Option<String> {
        let name = &self.name;
        Some(match self.outcome.as_ref()?.as_ref().err()? {
            Failure::Paused(message) => format!(
                "service {name}: {message}. Deploy again to retry the update, or run `shoal service rollback {name}`."
            ),
            Failure::RolledBack => format!("service {name}: the update failed and was rolled back{}", self.kept),
            Failure::GivenUp => format!(
                "service {name} failed, and its restart policy allows no further attempt. \
                 Run `shoal service logs {name}` to see its output."
            ),
            Failure::Overdue => failure::overdue_message(name),
            Failure::CrashLoop => crash_loop::message(name),
            Failure::Unreachable(error) => failure::unreachable_message(name, error),
            Failure::DataConflict(reason) => format!("service {name} cannot start a task: {reason}"),
            Failure::Removed => format!("service {name} was removed during the deployment"),
        })
    }

    pub(super) fn row(&self) -> Row<'_> {
        let text = match (&self.outcome, self.waits_for, &self.progress) {
            (Some(Err(_)), ..) => "failed".to_owned(),
            (Some(Ok(())), ..) if self.one_shot => "completed".to_owned(),
            (Some(Ok(())), _, Some(progress)) => progress.summary(),
            (None, _, Some(progress)) if progress.is_done() && !self.one_shot => {
                format!("{}, verifying that tasks are stable", progress.summary())
            }
            (None, _, Some(progress)) => progress.summary(),
            (_, Some(dependency), None) => {
                let goal = match dependency.condition {
                    Condition::Started => "start",
                    Condition::Healthy => "become healthy",
                    Condition::Completed => "complete",
                };
                format!("waiting for {} to {goal}", dependency.service)
            }
            (_, None, None) => "deploying".to_owned(),
        };
        Row { name: &self.name, text, is_finished: self.outcome.is_some() }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::commands::objects::ObjectKind;
    use crate::commands::stack::step::Change;

    fn watch() -> Watch<'static> {
        let change = Change::Unchanged { id: "id".to_owned() };
        Watch::new(Step { kind: ObjectKind::Service, name: "web".to_owned(), change, note: String::new() }, false)
    }

    fn outcome_after(states: &[&str]) -> Option<Result<(), Failure>> {
        let mut watch = watch();
        for state in states {
            let service: Service = serde_json::from_value(json!({ "UpdateStatus": { "State": state } })).unwrap();
            watch.observe(Some(&service), &[], false);
        }
        watch.outcome
    }

    #[test]
    fn server_on_loopback_is_awaited_only_with_a_timeout() {
        let task = json!({
            "DesiredState": "running",
            "Labels": { "shoal.task.condition": "unreachable" },
            "Status": { "State": "running" },
        });
        let tasks = [serde_json::from_value(task).unwrap()];

        for has_timeout in [false, true] {
            let mut watch = watch();
            watch.observe(Some(&Service::default()), &tasks, has_timeout);
            assert_eq!(watch.has_failed(), !has_timeout);
        }
    }

    #[test]
    fn crash_loop_fails_a_service_two_minutes_after_its_last_excuse() {
        let spec = json!({ "Spec": { "TaskTemplate": {}, "Mode": { "Replicated": { "Replicas": 1 } } } });
        let service: Service = serde_json::from_value(spec).unwrap();
        let start = Instant::now();
        let mut watch = watch();
        watch.observe(Some(&service), &[], false);
        assert!(watch.is_starting());

        for minute in 0..=7 {
            let task = json!({ "ID": minute.to_string(), "Spec": {}, "Status": { "State": "failed", "Err": "exit" } });
            let tasks = [serde_json::from_value(task).unwrap()];
            watch.observe(Some(&service), &tasks, false);
            assert!(!watch.is_starting() && !watch.has_failed());

            if minute <= 5 {
                watch.excuse_crashes();
            }
            watch.check_crashes(start + Duration::from_mins(minute), &service, &tasks);
        }
        assert!(watch.failure_message().unwrap().contains("The service stays"));
    }

    #[test]
    fn scaling_does_not_hide_a_rollback() {
        assert_eq!(outcome_after(&["updating", "completed"]), Some(Ok(())));
        assert_eq!(outcome_after(&["updating", "rollback_started"]), None);
        assert_eq!(outcome_after(&["rollback_started", "updating", "completed"]), Some(Err(Failure::RolledBack)));
    }
}
