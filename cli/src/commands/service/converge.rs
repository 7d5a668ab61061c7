//! Waits until a service has converged: its rollout has finished, and its tasks are running and stay running.
//!
//! The wait shows one progress bar per task. Ctrl-C stops the wait, but the operation continues in the cluster.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use bollard::models::{Service, ServiceUpdateStatusStateEnum as UpdateState, Task, TaskSpec, TaskState};
use serde_json::json;
use shoal_api::timestamp::{now_ms, parse_rfc3339};

use super::{WaitArgs, find, get_json, mode};
use crate::client::{Client, encoded};
use crate::commands::output::Output;

/// How often the service is polled.
const INTERVAL: Duration = Duration::from_millis(200);
/// The conventional exit status after SIGINT.
pub(super) const INTERRUPTED: u8 = 130;
/// Progress bars are shown only for services with at most this many tasks.
const BARS_MAX: usize = 20;
const BAR_CHARS: usize = 50;

/// A snapshot of a service's progress towards its spec.
#[derive(Debug, PartialEq, Eq)]
struct Progress {
    wanted: usize,
    /// Number of running tasks with the current spec.
    running: usize,
    /// Number of tasks that still have to stop, because they are outdated or exceed the replica count.
    leftover: usize,
    /// The error of the most recent failed task.
    error: Option<String>,
    /// The reason why the first pending task cannot start.
    pending_reason: Option<String>,
    is_rolling_out: bool,
    /// The status message of a paused rollout.
    paused: Option<String>,
    /// For a job, `running` holds the number of completed tasks.
    job: bool,
    /// For a replicated service, the state of the newest up-to-date task in each slot.
    slots: Vec<Option<TaskState>>,
}

/// Waits until a service has converged, unless `--detach` is set.
///
/// As in the Docker CLI, the tasks must keep running for the service's update monitor period. Otherwise a task in a
/// crash loop would pass whenever it happens to be running.
pub(super) async fn converge(
    args: WaitArgs,
    id: &str,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    if args.detach {
        return Ok(ExitCode::SUCCESS);
    }

    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    let started = Instant::now();
    let mut done_since = None;
    loop {
        let (service, tasks) = fetch(id, client).await?;
        let progress = progress(&service, &tasks);
        if let Some(reason) = &progress.paused {
            output.note(&format!("service {reason}"));
            output.note(
                "Run `shoal service update` to resume or change the update, or `shoal service rollback` to revert it.",
            );
            return Ok(ExitCode::FAILURE);
        }

        if progress.is_done() {
            done_since.get_or_insert_with(Instant::now);
        } else {
            done_since = None;
        }
        let steady = |since: Instant| since.elapsed().max(age(&tasks, now_ms())) >= monitor(&service);
        let converged = done_since.is_some_and(steady);

        let name = service.spec.and_then(|spec| spec.name).unwrap_or_else(|| id.to_owned());
        if converged {
            if !args.quiet {
                output.line(&format!("verify: Service {name} converged"))?;
            }
            return Ok(ExitCode::SUCCESS);
        }
        if args.timeout.is_some_and(|timeout| started.elapsed() >= timeout) {
            output.note(&format!("service {name} has not converged in time, {}", progress.line()));
            output.note(&format!(
                "The operation continues in the background. Run `shoal service ps {name}` to check it."
            ));
            return Ok(ExitCode::FAILURE);
        }

        if !args.quiet {
            output.progress(&progress.text());
        }
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            _ = &mut interrupt => {
                output.note("Operation continuing in background.");
                output.note(&format!("Use `shoal service ps {name}` to check progress."));
                return Ok(INTERRUPTED.into());
            }
        }
    }
}

async fn fetch(id: &str, client: &Client) -> anyhow::Result<(Service, Vec<Task>)> {
    let service = find(client, id).await?;
    let filters = json!({ "service": [id] }).to_string();
    let tasks = get_json(client, &format!("/tasks?filters={}", encoded(&filters))).await?;
    Ok((service, tasks))
}

/// Returns how long the youngest task that should be running has been running, according to its node's timestamp.
/// Returns [`Duration::MAX`] if there is no such task.
fn age(tasks: &[Task], now_ms: u64) -> Duration {
    let wanted = tasks.iter().filter(|task| task.desired_state == Some(TaskState::RUNNING));
    let since = wanted.filter_map(|task| parse_rfc3339(task.status.as_ref()?.timestamp.as_deref()?)).max();
    since.map_or(Duration::MAX, |since_ms| Duration::from_millis(now_ms.saturating_sub(since_ms)))
}

/// Returns the service's update monitor period. Jobs have no update config, so their period is zero.
fn monitor(service: &Service) -> Duration {
    let ns = service.spec.as_ref().and_then(|spec| spec.update_config.as_ref()?.monitor);
    Duration::from_nanos(ns.and_then(|ns| u64::try_from(ns).ok()).unwrap_or_default())
}

fn progress(service: &Service, tasks: &[Task]) -> Progress {
    let progress = progress_of(service, tasks);
    let Some((completed, total)) = mode::job_counts(service) else { return progress };
    Progress {
        wanted: total as usize,
        running: completed as usize,
        leftover: 0,
        job: true,
        slots: Vec::new(),
        ..progress
    }
}

fn progress_of(service: &Service, tasks: &[Task]) -> Progress {
    let spec = service.spec.as_ref();
    let replicated = spec.and_then(|spec| spec.mode.as_ref()?.replicated.as_ref());
    let replicas = replicated.and_then(|replicated| replicated.replicas).unwrap_or_default();
    let global = spec.and_then(|spec| spec.mode.as_ref()).is_some_and(|mode| mode.global.is_some());
    let expected = || tasks.iter().filter(|task| task.desired_state == Some(TaskState::RUNNING)).count();
    let wanted = if global { expected() } else { usize::try_from(replicas).unwrap_or_default() };

    let status = service.update_status.as_ref();
    let update = status.and_then(|status| status.state);
    let is_rolling_out = matches!(update, Some(UpdateState::UPDATING | UpdateState::ROLLBACK_STARTED));
    let template = spec.and_then(|spec| spec.task_template.as_ref()).map(without_networks);

    let state = |task: &Task| task.status.as_ref().and_then(|status| status.state);
    let is_running = |task: &&Task| state(task) == Some(TaskState::RUNNING);
    // Specs are compared only during a rollout. After a paused update, slots are expected to run different specs.
    let is_wanted = |task: &&Task| {
        task.desired_state == Some(TaskState::RUNNING)
            && (!is_rolling_out || task.spec.as_ref().map(without_networks) == template)
    };
    let running = tasks.iter().filter(is_running).filter(is_wanted).count();

    // A slot whose last task completed and is not being replaced is treated as running.
    let slots = |wanted: &dyn Fn(&Task) -> bool| -> BTreeSet<i64> {
        tasks.iter().filter(|task| wanted(task)).filter_map(|task| task.slot).collect()
    };
    let live = slots(&|task| task.desired_state == Some(TaskState::RUNNING));
    let complete = slots(&|task| state(task) == Some(TaskState::COMPLETE));
    let running = running + if global { 0 } else { complete.difference(&live).count() };

    // Do not wait for tasks on a node that is down, because that node cannot report that they have stopped.
    let is_gone =
        |task: &&Task| task.status.as_ref().is_some_and(|status| status.err.as_deref() == Some("its node is down"));
    let leftover = tasks.iter().filter(is_running).filter(|task| !is_wanted(task) && !is_gone(task)).count();

    let failed = tasks.iter().filter(|task| matches!(state(task), Some(TaskState::FAILED | TaskState::REJECTED)));
    let newest = failed.max_by_key(|task| task.status.as_ref().and_then(|status| status.timestamp.clone()));
    let error = newest.and_then(|task| task.status.as_ref()?.err.clone());
    let waiting = tasks.iter().filter(|task| matches!(state(task), Some(TaskState::PENDING | TaskState::READY)));
    let pending_reason = waiting.filter_map(|task| task.status.as_ref()?.err.clone()).next();
    let stopped = status.filter(|_| matches!(update, Some(UpdateState::PAUSED | UpdateState::ROLLBACK_PAUSED)));
    let paused = stopped.map(|status| status.message.clone().unwrap_or_default());

    let newest = |slot: usize| {
        let here = |task: &&Task| task.slot == i64::try_from(slot).ok();
        let wanted = tasks.iter().filter(here).filter(is_wanted).max_by_key(|task| task.created_at.clone());
        wanted.and_then(state)
    };
    let slots = if global { Vec::new() } else { (1..=wanted.min(BARS_MAX + 1)).map(newest).collect() };
    Progress { wanted, running, leftover, error, pending_reason, is_rolling_out, paused, job: false, slots }
}

/// Removes the networks from a task spec, because changing a service's networks does not replace its tasks.
fn without_networks(template: &TaskSpec) -> TaskSpec {
    TaskSpec { networks: None, ..template.clone() }
}

/// Returns the progress bar for a task state.
fn bar(state: Option<TaskState>) -> String {
    let (word, stage) = match state {
        None | Some(TaskState::READY) => ("waiting", 0),
        Some(TaskState::PENDING) => ("pending", 1),
        Some(TaskState::ACCEPTED) => ("accepted", 2),
        Some(TaskState::PREPARING) => ("preparing", 3),
        Some(TaskState::STARTING) => ("starting", 4),
        Some(TaskState::RUNNING) => ("running", 5),
        Some(_) => ("ended", 0),
    };
    let filled = "=".repeat(BAR_CHARS * stage / 5);
    format!("{word:<9} [{:<width$}]", format!("{filled}>"), width = BAR_CHARS + 1)
}

impl Progress {
    fn is_done(&self) -> bool {
        self.running >= self.wanted && self.leftover == 0 && !self.is_rolling_out
    }

    /// Returns the summary line, followed by one bar per task for small services.
    fn text(&self) -> String {
        let mut text = self.line();
        if !self.job && self.slots.len() <= BARS_MAX {
            for (slot, state) in (1..).zip(&self.slots) {
                text.push_str(&format!("\n{slot}/{}: {}", self.slots.len(), bar(*state)));
            }
        }
        if self.is_done() {
            text.push_str("\nverify: Waiting to verify that tasks are stable");
        }
        text
    }

    fn line(&self) -> String {
        let what = if self.job { "job progress" } else { "overall progress" };
        let complete = if self.job { " complete" } else { "" };
        let mut line = format!("{what}: {} out of {}{complete} tasks", self.running, self.wanted);
        if self.leftover > 0 {
            line.push_str(&format!(", {} to stop", self.leftover));
        }
        if let Some(reason) = &self.pending_reason {
            line.push_str(&format!(": {reason}"));
        }
        if let Some(error) = self.error.as_ref().filter(|_| self.running < self.wanted) {
            line.push_str(&format!(" (last failure: {error})"));
        }
        line
    }
}

#[cfg(test)]
mod tests {
    use bollard::models::{
        NetworkAttachmentConfig, ServiceSpec, ServiceSpecMode, ServiceSpecModeReplicated, TaskStatus,
    };
    use shoal_api::timestamp::rfc3339;

    use super::*;

    fn service(replicas: i64) -> Service {
        let replicated = Some(ServiceSpecModeReplicated { replicas: Some(replicas) });
        let spec = ServiceSpec {
            mode: Some(ServiceSpecMode { replicated, ..Default::default() }),
            task_template: Some(TaskSpec::default()),
            ..Default::default()
        };
        Service { spec: Some(spec), ..Default::default() }
    }

    fn task(state: TaskState, desired: TaskState, spec: TaskSpec, err: &str) -> Task {
        let err = (!err.is_empty()).then(|| err.to_owned());
        let status = Some(TaskStatus { state: Some(state), err, ..Default::default() });
        Task { status, desired_state: Some(desired), spec: Some(spec), ..Default::default() }
    }

    #[test]
    fn converges_when_only_wanted_tasks_run() {
        use TaskState::{FAILED, RUNNING, SHUTDOWN};
        let new = TaskSpec::default;
        let old = || TaskSpec { force_update: Some(7), ..TaskSpec::default() };
        for (tasks, done) in [
            (vec![], false),
            (vec![task(RUNNING, RUNNING, new(), "")], false),
            (vec![task(RUNNING, RUNNING, new(), ""), task(RUNNING, RUNNING, new(), "")], true),
            (
                vec![
                    task(RUNNING, RUNNING, new(), ""),
                    task(RUNNING, RUNNING, new(), ""),
                    task(RUNNING, SHUTDOWN, old(), ""),
                ],
                false,
            ),
            (
                vec![
                    task(RUNNING, RUNNING, new(), ""),
                    task(RUNNING, RUNNING, new(), ""),
                    task(FAILED, SHUTDOWN, old(), "x"),
                ],
                true,
            ),
            (
                vec![
                    task(RUNNING, RUNNING, new(), ""),
                    task(RUNNING, RUNNING, new(), ""),
                    task(RUNNING, SHUTDOWN, new(), "its node is down"),
                ],
                true,
            ),
        ] {
            assert_eq!(progress(&service(2), &tasks).is_done(), done, "{tasks:?}");
        }

        // Scaling a service with a paused update leaves tasks with different specs.
        let mixed = [task(RUNNING, RUNNING, new(), ""), task(RUNNING, RUNNING, old(), "")];
        assert!(progress(&service(2), &mixed).is_done());
        assert!(progress(&service(0), &[]).is_done());
    }

    #[test]
    fn waits_for_rollout_until_it_pauses() {
        let mut service = service(1);
        let mut status =
            bollard::models::ServiceUpdateStatus { state: Some(UpdateState::UPDATING), ..Default::default() };
        service.update_status = Some(status.clone());
        let tasks = [task(TaskState::RUNNING, TaskState::RUNNING, TaskSpec::default(), "")];
        let old = TaskSpec { force_update: Some(7), ..TaskSpec::default() };
        let before = progress(&service, &[task(TaskState::RUNNING, TaskState::RUNNING, old, "")]);
        assert_eq!((before.running, before.leftover), (0, 1));
        assert!(!progress(&service, &tasks).is_done());

        status.state = Some(UpdateState::PAUSED);
        status.message = Some("update paused".to_owned());
        service.update_status = Some(status.clone());
        assert_eq!(progress(&service, &tasks).paused.as_deref(), Some("update paused"));

        status.state = Some(UpdateState::COMPLETED);
        service.update_status = Some(status);
        assert!(progress(&service, &tasks).is_done());
    }

    /// A task in a crash loop is running some of the time.
    #[test]
    fn monitor_period_starts_at_youngest_task() {
        let since = |since_ms: u64, desired| {
            let mut task = task(TaskState::RUNNING, desired, TaskSpec::default(), "");
            task.status.as_mut().unwrap().timestamp = Some(rfc3339(since_ms));
            task
        };
        let old = since(1_000, TaskState::RUNNING);
        let young = since(7_000, TaskState::RUNNING);
        let stopping = since(8_900, TaskState::SHUTDOWN);
        assert_eq!(age(&[old.clone(), young, stopping], 9_000), Duration::from_secs(2));
        assert_eq!(age(&[old], 500), Duration::ZERO, "the node's clock is ahead");
        assert_eq!(age(&[], 9_000), Duration::MAX);

        let mut service = service(1);
        assert_eq!(monitor(&service), Duration::ZERO);
        service.spec.as_mut().unwrap().update_config.get_or_insert_default().monitor = Some(5_000_000_000);
        assert_eq!(monitor(&service), Duration::from_secs(5));
    }

    #[test]
    fn joining_a_network_keeps_tasks_current() {
        let mut service = service(1);
        let networks = vec![NetworkAttachmentConfig { target: Some("back".to_owned()), ..Default::default() }];
        service.spec.as_mut().unwrap().task_template.as_mut().unwrap().networks = Some(networks);
        let tasks = [task(TaskState::RUNNING, TaskState::RUNNING, TaskSpec::default(), "")];
        assert!(progress(&service, &tasks).is_done());
    }

    #[test]
    fn bars_grow_with_the_task_state() {
        let filled = |state| bar(state).chars().filter(|character| *character == '=').count();
        let states = [None, Some(TaskState::PENDING), Some(TaskState::PREPARING), Some(TaskState::RUNNING)];
        assert!(states.windows(2).all(|pair| filled(pair[0]) < filled(pair[1])));
        assert_eq!(bar(None).chars().count(), bar(Some(TaskState::RUNNING)).chars().count());
    }

    #[test]
    fn summary_shows_the_last_failure() {
        let tasks = [task(TaskState::FAILED, TaskState::SHUTDOWN, TaskSpec::default(), "no such command")];
        let line = progress(&service(1), &tasks).line();
        assert_eq!(line, "overall progress: 0 out of 1 tasks (last failure: no such command)");
    }

    #[test]
    fn summary_shows_why_a_task_is_pending() {
        let tasks = [task(TaskState::PENDING, TaskState::RUNNING, TaskSpec::default(), "waits for volume data")];
        assert_eq!(progress(&service(1), &tasks).line(), "overall progress: 0 out of 1 tasks: waits for volume data");
    }
}
