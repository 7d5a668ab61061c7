//! Waits until a service has converged: its rollout has finished, and its tasks are running and stay running.
//!
//! The wait shows one progress bar per task. Ctrl-C stops the wait, but the operation continues in the cluster.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use bollard::models::{Service, Task, TaskState};
use shoal_api::timestamp::{now_ms, parse_rfc3339};
use shoal_client::Client;
use shoal_client::options::Filters;
use shoal_cluster::intent::model::update::UpdateConfig;

use super::canary::{CanaryWatch, replaced_message};
use super::crash_loop::{self, CrashLoop};
use super::overwritten::kept_by_rollback;
use super::{Progress, ROLLED_BACK, WaitArgs, failure};
use crate::commands::output::Output;

/// How often the service is polled.
pub(in crate::commands) const INTERVAL: Duration = Duration::from_millis(200);
/// The conventional exit status after SIGINT.
pub(in crate::commands) const INTERRUPTED: u8 = 130;

/// Tracks for how long a service has had all its tasks.
#[derive(Debug, Default)]
pub(in crate::commands) struct Stability {
    done_since: Option<Instant>,
}

impl Stability {
    /// Records a snapshot. Returns `true` if all tasks have been running for the service's monitor period, and the
    /// cluster has no doubt that their version works.
    pub(in crate::commands) fn observe(&mut self, progress: &Progress, service: &Service, tasks: &[Task]) -> bool {
        if !progress.is_done() {
            self.done_since = None;
            return false;
        }

        let since = self.done_since.get_or_insert_with(Instant::now);
        since.elapsed().max(age(tasks, now_ms())) >= monitor(service) && !progress.is_unproven
    }
}

/// Waits until a service has converged, unless `--detach` is set.
///
/// As in the Docker CLI, the tasks must keep running for the service's update monitor period. Otherwise a task in a
/// crash loop would pass whenever it happens to be running.
pub(in crate::commands) async fn converge(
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
    let mut stability = Stability::default();
    let mut crashes = CrashLoop::default();
    let mut canary = CanaryWatch::default();
    let mut reported = failure::Reported::default();
    loop {
        let mut service = client.service(id).await?;
        canary.observe(&service, client, output).await?;
        if args.is_scaling && canary.status.is_some() {
            service.update_status = None;
        }

        let tasks = client.tasks(&Filters::by("service", id)).await?;
        let progress = Progress::of(&service, &tasks).with_canary(canary.status.as_ref());
        let name = service.spec.as_ref().and_then(|spec| spec.name.as_deref()).unwrap_or(id);
        if canary.is_replaced && !args.is_scaling {
            output.note(&replaced_message(name));
            return Ok(ExitCode::FAILURE);
        }
        if progress.paused.is_some() || progress.has_given_up || progress.is_too_late {
            if let Some(task) = failure::newest(&tasks) {
                reported.add(name, task, client, output).await;
            }
            output.note(&failure_message(name, &progress));
            return Ok(ExitCode::FAILURE);
        }

        if let Some(reason) = &progress.data_conflict {
            output.note(&format!("service {name} cannot start a task: {reason}"));
            return Ok(ExitCode::FAILURE);
        }
        // A database may listen on loopback for as long as it loads its first data, so --timeout decides.
        if let Some(error) = &progress.unreachable
            && args.timeout.is_none_or(|timeout| started.elapsed() >= timeout)
        {
            output.note(&failure::unreachable_message(name, error));
            return Ok(ExitCode::FAILURE);
        }
        // A replica without a node keeps the rollback open, so the service would never converge.
        if args.is_update && progress.is_rolled_back && progress.waits_only_for_pending_tasks() {
            output.note(&format!("service {name}: {ROLLED_BACK}{}", kept_by_rollback(&service)));
            return Ok(ExitCode::FAILURE);
        }

        let cause = tasks.iter().find(|task| task.id.is_some() && task.id == progress.failed_task);
        if let Some(task) = cause
            && !progress.is_done()
        {
            reported.add(name, task, client, output).await;
        }

        if stability.observe(&progress, &service, &tasks) {
            if !args.quiet {
                output.line(&format!("verify: Service {name} converged"))?;
            }
            return Ok(ExitCode::SUCCESS);
        }
        if args.timeout.is_none()
            && let Some(task) = crashes.observe(Instant::now(), &service, &tasks)
        {
            failure::report(name, task, client, output).await;
            output.note(&crash_loop::message(name));
            return Ok(ExitCode::FAILURE);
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

/// Returns the message for a service whose update is paused, or whose tasks are overdue or no longer restarted.
fn failure_message(name: &str, progress: &Progress) -> String {
    match &progress.paused {
        Some(reason) => format!(
            "service {reason}\n\
             Run `shoal service update` to resume or change the update, or `shoal service rollback` to revert it."
        ),
        None if !progress.has_given_up => failure::overdue_message(name),
        None => format!(
            "service {name} failed, and its restart policy allows no further attempt\n\
             Run `shoal service logs {name}` to see its output, and `shoal service restart {name}` to try again."
        ),
    }
}

/// Returns how long the youngest task that should be running has been running, according to its node's timestamp.
/// Returns [`Duration::MAX`] if there is no such task.
fn age(tasks: &[Task], now_ms: u64) -> Duration {
    let wanted = tasks.iter().filter(|task| task.desired_state == Some(TaskState::RUNNING));
    let since = wanted.filter_map(|task| parse_rfc3339(task.status.as_ref()?.timestamp.as_deref()?)).max();
    since.map_or(Duration::MAX, |since_ms| Duration::from_millis(now_ms.saturating_sub(since_ms)))
}

/// Returns the service's update monitor period. Jobs have no update config, so their period is zero.
pub(super) fn monitor(service: &Service) -> Duration {
    let Some(spec) = service.spec.as_ref().filter(|spec| !super::is_job(spec)) else { return Duration::ZERO };
    let ns = spec.update_config.as_ref().and_then(|config| u64::try_from(config.monitor?).ok());
    ns.map_or(Duration::from_millis(UpdateConfig::default().monitor_ms), Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use bollard::models::TaskStatus;
    use shoal_api::timestamp::rfc3339;

    use super::*;

    #[test]
    fn first_version_is_stable_only_once_it_has_worked() {
        for (condition, expected) in [("unproven", false), ("unreachable", false), ("", true)] {
            let task = serde_json::json!({
                "DesiredState": "running",
                "Labels": { "shoal.task.condition": condition },
                "Status": { "State": "running" },
            });
            let tasks = [serde_json::from_value(task).unwrap()];
            let service = Service::default();
            let progress = Progress::of(&service, &tasks);
            assert_eq!(Stability::default().observe(&progress, &service, &tasks), expected, "{condition}");
            assert_eq!(progress.unreachable.is_some(), condition == "unreachable");
        }
    }

    /// A task in a crash loop is running some of the time.
    #[test]
    fn monitor_period_starts_at_youngest_task() {
        let since = |since_ms: u64, desired| {
            let status = TaskStatus { timestamp: Some(rfc3339(since_ms)), ..TaskStatus::default() };
            Task { status: Some(status), desired_state: Some(desired), ..Task::default() }
        };
        let old = since(1_000, TaskState::RUNNING);
        let young = since(7_000, TaskState::RUNNING);
        let stopping = since(8_900, TaskState::SHUTDOWN);
        assert_eq!(age(&[old.clone(), young, stopping], 9_000), Duration::from_secs(2));
        assert_eq!(age(&[old], 500), Duration::ZERO, "the node's clock is ahead");
        assert_eq!(age(&[], 9_000), Duration::MAX);

        let mut service = Service::default();
        assert_eq!(monitor(&service), Duration::ZERO);
        service.spec.get_or_insert_default().update_config.get_or_insert_default().monitor = Some(5_000_000_000);
        assert_eq!(monitor(&service), Duration::from_secs(5));
    }
}
