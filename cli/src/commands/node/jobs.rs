//! Waits for the jobs on a node that is about to be drained or rebooted, or gets the consent to interrupt them.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::ensure;
use shoal_api::storage::{DrainStatus, RunningJob};
use shoal_client::Client;

use crate::commands::input::ask;
use crate::commands::machines::health::POLL_INTERVAL;
use crate::commands::output::Output;

/// The reason why a node's forecast is incomplete, if [`DrainStatus::jobs`] is `None`.
pub(super) const UNREPORTED: &str = "the manager runs an earlier release, which does not report the jobs and the \
                                     global services that stop: use the client of that release";

pub(super) struct Jobs {
    /// The verb that begins the question, such as `Drain`.
    verb: &'static str,
    force: bool,
    /// The IDs of the tasks that the user does not want to wait for. The answer does not apply to a later run.
    accepted: BTreeSet<String>,
}

impl Jobs {
    pub(super) fn new(verb: &'static str, force: bool) -> Self {
        Self { verb, force, accepted: BTreeSet::new() }
    }

    /// Returns the running jobs that the user has not agreed to interrupt.
    pub(super) fn unaccepted<'a>(&self, status: &'a DrainStatus) -> Vec<&'a RunningJob> {
        let running = status.jobs.iter().flatten();
        running.filter(|job| job.tasks.iter().any(|task| !self.accepted.contains(task))).collect()
    }

    /// Waits for the jobs on a node to finish. After the deadline, fails unless the user accepts their interruption.
    /// Returns the warnings that were printed.
    pub(super) async fn clear(
        &mut self,
        node: &str,
        deadline: Instant,
        client: &Client,
        output: &mut Output,
    ) -> anyhow::Result<Vec<String>> {
        loop {
            let status = client.drain_status(node).await?;
            let jobs = self.unaccepted(&status);
            if jobs.is_empty() {
                output.clear_progress();
                return Ok(Vec::new());
            }

            let names: Vec<&str> = jobs.iter().map(|job| job.service.as_str()).collect();
            let listed = names.join(", ");
            if Instant::now() < deadline {
                output.progress(&format!("waiting: {} is running jobs: {listed}", status.node));
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }

            let warnings: Vec<String> = jobs.iter().map(|job| job.describe(&status.node)).collect();
            for warning in &warnings {
                output.warning(warning);
            }
            ensure!(
                self.force || ask(&format!("{} {} anyway, and interrupt {listed}?", self.verb, status.node))?,
                "{listed} would be interrupted. Try again later, or use --force to accept that"
            );
            self.accepted.extend(jobs.into_iter().flat_map(|job| job.tasks.clone()));
            return Ok(warnings);
        }
    }
}
