//! Deploys the services of a stack in the order of their dependencies, and waits until they have converged.
//!
//! Nothing about a deployment is stored. If it is interrupted, the next deployment plans the remaining steps. See
//! `docs/internals/rollouts.md#ordered-deployments`.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Instant;

use shoal_client::Client;
use shoal_compose::{Condition, Stack};

use super::board::Board;
use super::existing::Existing;
use super::guard::{self, Guard};
use super::order::{Failure, Readiness, readiness};
use super::query;
use super::step::{Change, Step};
use super::watch::Watch;
use super::writer::Writer;
use crate::commands::output::Output;
use crate::commands::service::{INTERRUPTED, INTERVAL, Progress, WaitArgs, failure};

/// The result of one attempt to deploy the services that are ready.
enum Advance {
    Deployed,
    Nothing,
    Blocked,
}

/// The services of a deployment in progress.
pub(super) struct Rollout<'a> {
    name: &'a str,
    stack: &'a Stack,
    wait: WaitArgs,
    client: &'a Client,
    /// The services of the deployment, keyed by service name.
    watches: BTreeMap<String, Watch<'a>>,
    /// The IDs of the tasks that had failed before the deployment.
    earlier_failures: BTreeSet<String>,
    guard: Guard,
    board: Board,
}

impl<'a> Rollout<'a> {
    /// `steps` has one step for each service in the files.
    pub(super) fn new(
        steps: Vec<Step>,
        name: &'a str,
        stack: &'a Stack,
        existing: &Existing,
        wait: WaitArgs,
        client: &'a Client,
    ) -> Self {
        let watch = |step: Step| {
            let one_shot = stack.is_awaited(&step.name, Condition::Completed);
            (step.name.clone(), Watch::new(step, one_shot))
        };
        let failed = existing.tasks.values().flatten().filter(|task| failure::counts_as_failed(task));

        Self {
            name,
            stack,
            wait,
            client,
            guard: Guard::new(&steps, existing),
            watches: steps.into_iter().map(watch).collect(),
            earlier_failures: failed.filter_map(|task| task.id.clone()).collect(),
            board: Board::default(),
        }
    }

    /// Runs until all services have converged or failed, the deployment stops, or the user interrupts it.
    pub(super) async fn run(mut self, writer: &mut Writer<'_>, output: &mut Output) -> anyhow::Result<ExitCode> {
        let result = tokio::select! {
            result = self.drive(writer, output) => result,
            _ = tokio::signal::ctrl_c() => Ok(INTERRUPTED.into()),
        };

        output.clear_progress();
        if !matches!(result, Ok(ExitCode::SUCCESS)) {
            self.report_remaining(output);
        }
        result
    }

    async fn drive(&mut self, writer: &mut Writer<'_>, output: &mut Output) -> anyhow::Result<ExitCode> {
        let started = Instant::now();
        loop {
            let advance = self.advance(writer, output).await?;
            if matches!(advance, Advance::Blocked) {
                return Ok(ExitCode::FAILURE);
            }
            if self.watches.values().all(|watch| watch.id.is_some()) {
                writer.finish(output).await?;
            }

            if matches!(advance, Advance::Nothing) {
                if self.wait.timeout.is_some_and(|timeout| started.elapsed() >= timeout) {
                    self.report_timeout(output);
                    return Ok(ExitCode::FAILURE);
                }
                tokio::time::sleep(INTERVAL).await;
            }

            self.observe(output).await?;
            if self.watches.values().any(|watch| self.stops_deployment(watch)) {
                return Ok(ExitCode::FAILURE);
            }
            if self.watches.values().all(|watch| watch.outcome.is_some()) {
                if self.watches.values().any(Watch::has_failed) {
                    return Ok(ExitCode::FAILURE);
                }
                guard::check_contents(self.stack, self.client).await?;
                return Ok(ExitCode::SUCCESS);
            }

            // The services that are about to be pruned may reserve the resources that their successors need.
            if self.watches.values().filter_map(|watch| watch.progress.as_ref()).any(Progress::lacks_resources) {
                writer.prune(output).await;
            }
        }
    }

    /// Deploys each service whose dependencies have met their conditions.
    async fn advance(&mut self, writer: &mut Writer<'_>, output: &mut Output) -> anyhow::Result<Advance> {
        let stack = self.stack;
        let observed = |name: &str| self.watches.get(name).map_or_default(Watch::observed);
        let mut decisions = Vec::new();
        for watch in self.watches.values().filter(|watch| watch.step.is_some()) {
            let dependencies = stack.dependencies.get(&watch.name).map_or_default(Vec::as_slice);
            decisions.push((watch.name.clone(), readiness(dependencies, observed)));
        }
        if decisions.iter().any(|(_, decision)| matches!(decision, Readiness::Blocked(_))) {
            return Ok(Advance::Blocked);
        }

        let mut advance = Advance::Nothing;
        for (name, decision) in decisions {
            let Some(watch) = self.watches.get_mut(&name) else { continue };
            match decision {
                Readiness::Waiting(dependency) | Readiness::Blocked(dependency) => watch.waits_for = Some(dependency),
                Readiness::Ready { skipped } => {
                    for dependency in skipped {
                        output.warning(format!("deploying {name} without {dependency}, which is not required"));
                    }

                    let Some(step) = watch.step.clone() else { continue };
                    watch.id = Some(writer.deploy(step.clone(), output).await?);
                    self.guard.expect(step, &writer.touched);
                    watch.step = None;
                    watch.waits_for = None;
                    advance = Advance::Deployed;
                }
            }
        }
        Ok(advance)
    }

    /// Fetches the state of the deployed services, and reports what has changed.
    async fn observe(&mut self, output: &mut Output) -> anyhow::Result<()> {
        let services = query::states(self.name, self.client).await?;
        let tasks = query::tasks(self.name, self.client).await?;

        for service in services.values() {
            self.guard.check(service)?;
        }

        let has_waiting = self.watches.values().any(|watch| watch.step.is_some());
        // An application may exit until its database is up, without declaring that dependency.
        let has_starting = self.watches.values().any(Watch::is_starting);
        for watch in self.watches.values_mut() {
            let Some(id) = &watch.id else { continue };
            let own = tasks.get(id).map_or_default(Vec::as_slice);
            let service = services.get(id);
            if let Some(service) = service {
                watch.canary.observe(service, self.client, output).await?;
            }

            let mut has_new_outcome = watch.observe(service, own, self.wait.timeout.is_some());
            if has_starting && !watch.is_starting() {
                watch.excuse_crashes();
            }
            if self.wait.timeout.is_none()
                && let Some(service) = service
                && let Some(task) = watch.check_crashes(Instant::now(), service, own)
            {
                failure::report(&watch.name, task, self.client, output).await;
                has_new_outcome = true;
            }
            if has_waiting && self.stack.is_awaited(&watch.name, Condition::Started) {
                watch.check_starting_tasks(self.client).await;
            }

            if !self.wait.quiet || watch.has_failed() || own.iter().any(failure::is_overdue) {
                watch.report_task(own, &self.earlier_failures, self.client, output).await;
            }
            match watch.failure_message() {
                Some(message) if has_new_outcome => output.note(&message),
                None if has_new_outcome && !self.wait.quiet => {
                    output.line(&format!("verify: Service {} converged", watch.name))?;
                }
                _ => {}
            }
        }

        if !self.wait.quiet {
            let rows: Vec<_> = self.watches.values().map(Watch::row).collect();
            self.board.show(&rows, output);
        }
        Ok(())
    }

    /// Returns `true` for a service that has given up, unless the files declare it as optional. Other services may
    /// need it without saying so, and waiting for them would never end.
    fn stops_deployment(&self, watch: &Watch<'_>) -> bool {
        let all = self.stack.dependencies.values().flatten();
        let mut dependents = all.filter(|dependency| dependency.service == watch.name).peekable();
        let is_optional = dependents.peek().is_some() && dependents.all(|dependency| !dependency.required);
        let Some(Err(failure)) = &watch.outcome else { return false };
        match failure {
            Failure::GivenUp
            | Failure::Overdue
            | Failure::CrashLoop
            | Failure::Unreachable(_)
            | Failure::DataConflict(_) => !is_optional,
            Failure::Paused(_) | Failure::RolledBack | Failure::Removed => false,
        }
    }

    fn report_timeout(&self, output: &mut Output) {
        for row in self.watches.values().map(Watch::row).filter(|row| !row.is_finished) {
            output.note(&format!("service {} has not converged in time, {}", row.name, row.text));
        }
    }

    /// Says which services were not deployed, and which are still changing.
    fn report_remaining(&self, output: &mut Output) {
        let names = |keep: &dyn Fn(&Watch<'_>) -> bool| {
            let watches = self.watches.values().filter(|watch| keep(watch));
            watches.map(|watch| watch.name.as_str()).collect::<Vec<_>>().join(", ")
        };

        let is_change = |step: &Step| !matches!(step.change, Change::Unchanged { .. });
        let undeployed = names(&|watch| watch.step.as_ref().is_some_and(is_change));
        if !undeployed.is_empty() {
            output.note(&format!("Not deployed: {undeployed}. Run the same command again to continue."));
        }

        let changing = names(&|watch| watch.id.is_some() && watch.outcome.is_none());
        if !changing.is_empty() {
            let stack = self.name;
            output.note(&format!("Continuing in the background: {changing}. Run `shoal stack ps {stack}` to check."));
        }
    }
}
