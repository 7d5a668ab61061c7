//! Deploys the services of a stack in the order of their dependencies, and waits until they have converged.
//!
//! The remaining steps are not stored. If a deployment is interrupted, the next deployment plans them again. See
//! `docs/internals/rollouts.md#ordered-deployments`.

use std::collections::BTreeMap;
use std::time::Duration;

use bollard::models::Service;
use shoal_api::progress::{Stage, Write, WriteResult};
use shoal_client::Client;
use shoal_cluster::intent::model::release::ReleaseEvent;
use shoal_compose::{Condition, Dependency, Stack};
use tokio::time::timeout;

use super::board::{Board, Row};
use super::existing::Existing;
use super::guard::{self, Guard};
use super::order::{Observed, Readiness, readiness};
use super::query;
use super::step::{Change, Step};
use super::writer::Writer;
use crate::commands::output::Output;
use crate::commands::service::{End, Exit, Goal, Next, WaitArgs, Waiter, Watch, version_of};

/// Maximum number of starting tasks of one service that are inspected in one poll.
const INSPECTED_MAX: usize = 3;
/// How long to wait for a task's node, which may be down.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A service that has not been deployed yet.
struct Queued<'a> {
    step: Step,
    waits_for: Option<&'a Dependency>,
}

/// The services of a deployment in progress.
pub(super) struct Rollout<'a> {
    name: &'a str,
    stack: &'a Stack,
    existing: &'a Existing,
    wait: WaitArgs,
    client: &'a Client,
    /// Keyed by service name.
    queue: BTreeMap<String, Queued<'a>>,
    /// The version of each service that the guard has last checked, by ID.
    checked: BTreeMap<String, u64>,
    guard: Guard,
    board: Board,
    /// Whether all writes have been made.
    is_written: bool,
}

impl<'a> Rollout<'a> {
    /// `steps` has one step for each service in the files.
    pub(super) fn new(
        steps: Vec<Step>,
        name: &'a str,
        stack: &'a Stack,
        existing: &'a Existing,
        wait: WaitArgs,
        client: &'a Client,
    ) -> Self {
        Self {
            name,
            stack,
            existing,
            wait,
            client,
            guard: Guard::new(&steps, existing),
            queue: steps.into_iter().map(|step| (step.name.clone(), Queued { step, waits_for: None })).collect(),
            checked: BTreeMap::new(),
            board: Board::default(),
            is_written: false,
        }
    }

    /// Runs until all services have converged or failed, the deployment stops, or the user interrupts it.
    pub(super) async fn run(mut self, writer: &mut Writer<'_>, output: &mut Output) -> anyhow::Result<Exit> {
        let mut waiter = Waiter::new(self.wait, &self.existing.progress, self.client);
        let step = async |waiter: &mut Waiter<'a>, output: &mut Output| self.step(waiter, writer, output).await;
        let exit = waiter.run(output, step).await;

        match exit {
            Ok(Exit::Succeeded) => guard::check_contents(self.stack, self.client).await?,
            Ok(Exit::TimedOut) => {
                for row in rows(&self.queue, &waiter).iter().filter(|row| !row.is_finished) {
                    output.note(&format!("service {} has not converged in time, {}", row.name, row.text));
                }
            }
            _ => {}
        }
        self.report_remaining(&waiter, output);
        exit
    }

    async fn step(
        &mut self,
        waiter: &mut Waiter<'_>,
        writer: &mut Writer<'_>,
        output: &mut Output,
    ) -> anyhow::Result<Next> {
        let is_unchecked = |watch: &Watch| {
            let version = watch.progress.as_ref().map(|progress| progress.version);
            !watch.has_failed() && version > self.checked.get(&watch.service).copied()
        };
        if waiter.watches.iter().any(is_unchecked) {
            self.check_services(waiter).await?;
        }
        if !self.wait.quiet && !waiter.watches.is_empty() {
            self.board.show(&rows(&self.queue, waiter), output);
        }
        self.explain_unhealthy_dependencies(waiter, output);
        if waiter.watches.iter().any(|watch| self.stops_deployment(watch)) {
            return Ok(Next::Fail);
        }

        // The services that are about to be pruned may reserve the resources that their successors need.
        if waiter.watches.iter().filter_map(|watch| watch.progress.as_ref()).any(|it| it.lacks_resources) {
            writer.prune(output).await;
        }
        self.advance(waiter, writer, output).await
    }

    /// Deploys each service whose dependencies have met their conditions.
    async fn advance(
        &mut self,
        waiter: &mut Waiter<'_>,
        writer: &mut Writer<'_>,
        output: &mut Output,
    ) -> anyhow::Result<Next> {
        for watch in &mut waiter.watches {
            if !self.queue.is_empty() && self.stack.is_awaited(&watch.name, Condition::Started) {
                check_starting_tasks(watch, self.client).await;
            }
        }

        let observed = |name: &str| waiter.watches.iter().find(|watch| watch.name == name).map_or_default(Observed::of);
        let mut ready = Vec::new();
        for (name, queued) in &mut self.queue {
            match readiness(self.stack.dependencies.get(name).map_or_default(Vec::as_slice), observed) {
                Readiness::Blocked(_) => return Ok(Next::Fail),
                Readiness::Waiting(dependency) => queued.waits_for = Some(dependency),
                Readiness::Ready { skipped } => ready.push((queued.step.clone(), skipped)),
            }
        }

        let mut services = if ready.is_empty() { BTreeMap::new() } else { self.check_services(waiter).await? };
        for (step, skipped) in ready {
            let name = step.name.clone();
            for dependency in skipped {
                output.warning(format!("deploying {name} without {dependency}, which is not required"));
            }

            let id = writer.deploy(step.clone(), output).await?;
            self.queue.remove(&name);
            let is_written = !matches!(step.change, Change::Unchanged { .. }) || writer.touched.contains(&name);
            self.guard.expect(step, &writer.touched);

            let service = match services.remove(&id) {
                Some(service) if !is_written => service,
                _ => self.client.service(&id).await?,
            };
            self.guard.check(&service)?;
            self.checked.insert(id.clone(), version_of(&service));

            let is_one_shot = self.stack.is_awaited(&name, Condition::Completed);
            let goal = if is_one_shot { Goal::Completion } else { Goal::Deployment };
            waiter.follow(&id, &name, Write::version(version_of(&service)), goal);
        }

        if !self.queue.is_empty() {
            return Ok(Next::Continue);
        }
        if !std::mem::replace(&mut self.is_written, true) {
            writer.finish(output).await?;
            self.client.record_release(self.name, &ReleaseEvent::Written).await?;
        }
        Ok(Next::Finish)
    }

    /// Fails if another client has changed a service. Returns the services by ID.
    async fn check_services(&mut self, waiter: &Waiter<'_>) -> anyhow::Result<BTreeMap<String, Service>> {
        let services = query::states(self.name, self.client).await?;
        for (id, service) in &services {
            // A rollback changes the spec too, and the result of the write reports it.
            let watch = waiter.watches.iter().find(|watch| watch.service == *id);
            let progress = watch.and_then(|watch| watch.progress.as_ref());
            if !progress.is_some_and(|progress| progress.is_undone || guard::is_rolling_back(service)) {
                self.guard.check(service)?;
            }
            self.checked.insert(id.clone(), version_of(service));
        }
        Ok(services)
    }

    /// On one machine, a set-up task reaches a database that becomes healthy only through that task.
    fn explain_unhealthy_dependencies(&self, waiter: &Waiter<'_>, output: &mut Output) {
        let has_failed = |watch: &&Watch| watch.progress.as_ref().is_some_and(|progress| progress.failure.is_some());
        for failed in waiter.watches.iter().filter(has_failed) {
            for dependency in self.stack.dependencies.get(&failed.name).into_iter().flatten() {
                let target = waiter.watches.iter().find(|watch| watch.name == dependency.service);
                let slots = target.and_then(|watch| watch.progress.as_ref()).map_or_default(|it| it.slots.as_slice());
                let starting = slots.iter().find(|slot| matches!(slot.stage, Stage::Starting | Stage::Overdue));

                if let Some(slot) = starting
                    && slots.iter().all(|slot| !slot.is_served)
                {
                    let name = &dependency.service;
                    output.warning_once(&format!(
                        "{name} gets no connections until it is healthy. If {} has to set it up before that, connect \
                         to the host name {}.{name}",
                        failed.name, slot.number
                    ));
                }
            }
        }
    }

    /// Returns `true` for a service that does not work, unless the files declare it as optional. Other services may
    /// need it without saying so, and waiting for them would never end. After a failed update, it has its old tasks.
    fn stops_deployment(&self, watch: &Watch) -> bool {
        use WriteResult::{Paused, Removed, Replaced, RolledBack, Superseded};
        let is_update_lost =
            matches!(watch.end, Some(End::Failed(Paused | RolledBack | Replaced | Superseded | Removed)));
        // A service that only lacks some replicas can serve the others.
        let is_short = watch.end == Some(End::Failed(WriteResult::Blocked))
            && watch.progress.iter().flat_map(|progress| &progress.slots).any(|slot| slot.is_served);
        if !watch.has_failed() || is_update_lost || is_short {
            return false;
        }

        let all = self.stack.dependencies.values().flatten();
        let mut dependents = all.filter(|dependency| dependency.service == watch.name).peekable();
        dependents.peek().is_none() || dependents.any(|dependency| dependency.required)
    }

    /// Says which services were not deployed, and which are still changing.
    fn report_remaining(&self, waiter: &Waiter<'_>, output: &mut Output) {
        let changes = self.queue.iter().filter(|(_, queued)| !matches!(queued.step.change, Change::Unchanged { .. }));
        let undeployed: Vec<&str> = changes.map(|(name, _)| name.as_str()).collect();
        if !undeployed.is_empty() {
            output.note(&format!("Not deployed: {}. Run the same command again to continue.", undeployed.join(", ")));
        }

        let unfinished = waiter.watches.iter().filter(|watch| watch.end.is_none());
        let changing = unfinished.map(|watch| watch.name.as_str()).collect::<Vec<_>>().join(", ");
        if !changing.is_empty() {
            let stack = self.name;
            output.note(&format!("Continuing in the background: {changing}. Run `shoal stack ps {stack}` to check."));
        }
    }
}

fn rows<'a>(queue: &'a BTreeMap<String, Queued<'_>>, waiter: &'a Waiter<'_>) -> Vec<Row<'a>> {
    let queued = queue.iter().map(|(name, queued)| Row::queued(name, queued.waits_for));
    let mut rows: Vec<Row<'_>> = queued.chain(waiter.watches.iter().map(Row::deployed)).collect();
    rows.sort_by_key(|row| row.name);
    rows
}

/// Counts a service as started if a task that is not healthy yet runs its command, which only the task's node knows.
/// Peers may become healthy only after the services that depend on them have been deployed.
async fn check_starting_tasks(watch: &mut Watch, client: &Client) {
    let Some(progress) = watch.progress.as_mut().filter(|it| !it.has_started && !it.is_undone) else { return };
    let starting = progress.slots.iter().filter(|slot| matches!(slot.stage, Stage::Starting | Stage::Overdue));

    for id in starting.filter_map(|slot| slot.task.as_ref()).take(INSPECTED_MAX) {
        if let Ok(Ok(container)) = timeout(INSPECT_TIMEOUT, client.container(id)).await
            && container.state.running == Some(true)
        {
            progress.has_started = true;
            return;
        }
    }
}
