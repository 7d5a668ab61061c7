//! Watches the tasks that reload a secret or config on a signal. A reload starts no rollout that could judge it.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use bollard::models::{Service, Task, TaskState};
use shoal_api::progress::TaskFailure;
use shoal_client::Client;
use shoal_client::options::Filters;
use shoal_cluster::intent::model::update::UpdateConfig;

use super::{INTERVAL, failure, reloads_files};
use crate::commands::output::Output;

/// The time that new contents get to reach the tasks, before the monitor period starts.
const DELIVERY_TIME: Duration = Duration::from_secs(1);

/// A service that reloads its files, as it was before the contents were replaced.
pub(in crate::commands) struct Reloading {
    pub(in crate::commands) id: String,
    name: String,
    monitor: Duration,
    /// The IDs of the tasks that were running.
    tasks: Vec<String>,
}

impl Reloading {
    /// Returns `None` unless the service reloads its files.
    pub(in crate::commands) async fn of(service: &Service, client: &Client) -> anyhow::Result<Option<Self>> {
        let Some(spec) = service.spec.as_ref().filter(|spec| reloads_files(spec)) else { return Ok(None) };
        let id = service.id.clone().unwrap_or_default();

        let tasks = client.tasks(&Filters::by("service", &id)).await?;
        let is_running = |task: &Task| task.status.as_ref().and_then(|status| status.state) == Some(TaskState::RUNNING);
        let tasks = tasks.into_iter().filter(is_running).filter_map(|task| task.id).collect();

        let monitor_ns = spec.update_config.as_ref().and_then(|config| u64::try_from(config.monitor?).ok());
        let monitor =
            monitor_ns.map_or(Duration::from_millis(UpdateConfig::default().monitor_ms), Duration::from_nanos);
        Ok(Some(Self { id, name: spec.name.clone().unwrap_or_default(), monitor, tasks }))
    }

    /// Fails if a task exits between `replaced_at` and the end of the service's update monitor period.
    pub(in crate::commands) async fn watch(
        &self,
        object: &str,
        replaced_at: Instant,
        timeout: Option<Duration>,
        client: &Client,
        output: &mut Output,
    ) -> anyhow::Result<ExitCode> {
        let period = (DELIVERY_TIME + self.monitor).min(timeout.unwrap_or(Duration::MAX));
        let name = &self.name;
        while !self.tasks.is_empty() {
            let is_last_check = replaced_at.elapsed() >= period;
            let tasks = client.tasks(&Filters::by("service", &self.id)).await?;
            if let Some(task) = tasks.iter().find(|task| self.has_exited(task)) {
                let error = task.status.as_ref().and_then(|status| status.err.clone());
                let task = TaskFailure { task: task.id.clone().unwrap_or_default(), error, is_overdue: false };
                failure::report(name, &task, client, output).await;
                output.note(&format!(
                    "a task of service {name} has exited after it reloaded {object}\n\
                     Run `shoal service rollback {name}` to give the service the previous contents."
                ));
                return Ok(ExitCode::FAILURE);
            }
            if is_last_check {
                break;
            }

            output.progress(&format!("verify: Waiting to verify that the tasks of {name} keep running"));
            tokio::time::sleep(INTERVAL).await;
        }
        output.clear_progress();

        let progress = client.current_progress(std::slice::from_ref(&self.id)).await?;
        if let Some(nodes) = progress.get(&self.id).and_then(|progress| progress.unreachable_nodes.as_ref()) {
            output.warning(format!(
                "service {name} has tasks on {nodes}, which get {object} only when their node returns"
            ));
        }
        Ok(ExitCode::SUCCESS)
    }

    fn has_exited(&self, task: &Task) -> bool {
        let state = task.status.as_ref().and_then(|status| status.state);
        matches!(state, Some(TaskState::FAILED | TaskState::COMPLETE))
            && task.id.as_ref().is_some_and(|id| self.tasks.contains(id))
    }
}
