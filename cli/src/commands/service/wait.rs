//! The loop in which every command waits for the results of its writes.
//!
//! Ctrl-C stops the wait, but the operation continues in the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use bollard::models::Service;
use shoal_api::progress::{Progress, ProgressRequest, Write, WriteResult};
use shoal_client::Client;
use shoal_cluster::intent::index;

use super::goal::Goal;
use super::watch::{Circumstances, End, Watch};
use super::{WaitArgs, crash_loop, failure, progress};
use crate::commands::output::Output;

/// The longest time between two polls. The node responds earlier if something changes.
pub(in crate::commands) const INTERVAL: Duration = Duration::from_millis(200);
/// The shortest time between two polls, while changes keep coming.
const INTERVAL_MIN: Duration = Duration::from_millis(40);
/// How often the error rates of a canary are fetched. Each time, the node asks all proxies.
const CANARY_INTERVAL: Duration = Duration::from_secs(1);
/// The conventional exit status after SIGINT.
const INTERRUPTED: u8 = 130;

/// What a command says after each poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::commands) enum Next {
    /// The command has more to write.
    Continue,
    /// The command ends when all its writes have ended.
    Finish,
    Fail,
}

/// Why the loop has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::commands) enum Exit {
    Succeeded,
    Failed,
    TimedOut,
    Interrupted,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        match exit {
            Exit::Succeeded => Self::SUCCESS,
            Exit::Failed | Exit::TimedOut => Self::FAILURE,
            Exit::Interrupted => INTERRUPTED.into(),
        }
    }
}

/// Follows the writes of one command.
pub(in crate::commands) struct Waiter<'a> {
    args: WaitArgs,
    client: &'a Client,
    /// The tasks that worked before the command wrote anything. They need no monitor period.
    steady_tasks: BTreeSet<String>,
    /// In the order of the writes, with one entry for each service.
    pub(in crate::commands) watches: Vec<Watch>,
    /// The time of the first write, at which `--timeout` begins.
    started: Option<Instant>,
    digest: Option<String>,
    canaries_fetched: Option<Instant>,
}

/// Returns the version of a service, as its history numbers it. A write to that version creates the next number.
pub(in crate::commands) fn version_of(service: &Service) -> u64 {
    index::count(service.version.as_ref().and_then(|version| version.index).unwrap_or_default())
}

impl<'a> Waiter<'a> {
    /// Call this before the first write, because it fails if the node cannot report the result.
    ///
    /// `services` names the existing services that the command will change.
    pub(in crate::commands) async fn before_writing(
        args: WaitArgs,
        services: &[String],
        client: &'a Client,
    ) -> anyhow::Result<Self> {
        let mut before = BTreeMap::new();
        if !args.detach {
            client.require_current_release().await?;
            before = client.current_progress(services).await?;
        }
        Ok(Self::new(args, &before, client))
    }

    pub(in crate::commands) fn new(args: WaitArgs, before: &BTreeMap<String, Progress>, client: &'a Client) -> Self {
        let steady = before.values().flat_map(|progress| &progress.slots).filter(|slot| slot.is_steady);
        Self {
            args,
            client,
            steady_tasks: steady.filter_map(|slot| slot.task.clone()).collect(),
            watches: Vec::new(),
            started: None,
            digest: None,
            canaries_fetched: None,
        }
    }

    /// Adds a write. It takes the place of an earlier write to the same service.
    pub(in crate::commands) fn follow(&mut self, service: &str, name: &str, write: Write, goal: Goal) {
        self.started.get_or_insert_with(Instant::now);
        self.watches.retain(|watch| watch.service != service);
        self.watches.push(Watch::new(service, name, write, goal));
    }

    /// Like [`Self::follow`], for a service as the node has returned it.
    pub(in crate::commands) fn follow_service(&mut self, service: &Service, write: Write, goal: Goal) {
        let name = service.spec.as_ref().and_then(|spec| spec.name.as_deref()).unwrap_or_default();
        self.follow(service.id.as_deref().unwrap_or(name), name, write, goal);
    }

    /// Waits until all writes have ended, unless `--detach` is set. Shows progress bars for one service at a time.
    pub(in crate::commands) async fn finish(mut self, output: &mut Output) -> anyhow::Result<ExitCode> {
        if self.args.detach {
            return Ok(ExitCode::SUCCESS);
        }

        let show = async |waiter: &mut Self, output: &mut Output| {
            if !waiter.args.quiet
                && let Some((watch, latest)) = waiter.unfinished().next()
            {
                output.progress(&progress::text(latest, watch.canary.as_deref()));
            }
            Ok(Next::Finish)
        };
        let exit = self.run(output, show).await?;

        for (watch, latest) in self.unfinished() {
            let name = &watch.name;
            if exit == Exit::Interrupted {
                output.note("Operation continuing in background.");
                output.note(&format!("Use `shoal service ps {name}` to check progress."));
            } else {
                let line = progress::line(latest, watch.canary.as_deref());
                output.note(&format!("service {name} has not converged in time, {line}"));
                output.note(&format!(
                    "The operation continues in the background. Run `shoal service ps {name}` to check it."
                ));
            }
        }
        Ok(exit.into())
    }

    /// Polls the node, and prints how each write ends. `step` runs first and after each poll, and may add writes.
    pub(in crate::commands) async fn run(
        &mut self,
        output: &mut Output,
        mut step: impl AsyncFnMut(&mut Self, &mut Output) -> anyhow::Result<Next>,
    ) -> anyhow::Result<Exit> {
        let polling = async {
            loop {
                let next = step(self, output).await?;
                if let Some(exit) = self.exit(next) {
                    return anyhow::Ok(exit);
                }
                self.poll(output).await?;
            }
        };
        let exit = tokio::select! {
            exit = polling => exit,
            _ = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
        };

        output.clear_progress();
        if matches!(exit, Ok(Exit::TimedOut)) {
            // Without --timeout, this result would have ended the wait with its own advice.
            for (watch, latest) in self.unfinished().filter(|(_, it)| it.result == WriteResult::Unreachable) {
                output.note(&watch.goal.failure_message(&watch.name, latest));
            }
        }
        exit
    }

    fn unfinished(&self) -> impl Iterator<Item = (&Watch, &Progress)> {
        let watches = self.watches.iter().filter(|watch| watch.end.is_none());
        watches.filter_map(|watch| Some((watch, watch.progress.as_ref()?)))
    }

    fn exit(&self, next: Next) -> Option<Exit> {
        if next == Next::Fail {
            return Some(Exit::Failed);
        }
        if next == Next::Finish && self.watches.iter().all(|watch| watch.end.is_some()) {
            return Some(if self.watches.iter().any(Watch::has_failed) { Exit::Failed } else { Exit::Succeeded });
        }

        let is_late = self.args.timeout.zip(self.started).is_some_and(|(timeout, since)| since.elapsed() >= timeout);
        let has_seen_all = self.watches.iter().all(|watch| watch.progress.is_some());
        (is_late && has_seen_all).then_some(Exit::TimedOut)
    }

    async fn poll(&mut self, output: &mut Output) -> anyhow::Result<()> {
        let request = ProgressRequest {
            services: self.watches.iter().map(|watch| (watch.service.clone(), watch.write)).collect(),
            seen: self.digest.take(),
            wait_ms: INTERVAL.as_millis() as u64,
        };
        let (response, ()) = tokio::join!(self.client.progress(&request), tokio::time::sleep(INTERVAL_MIN));
        let mut response = response?;
        self.digest = Some(response.digest);

        let mut has_starting = false;
        for watch in &mut self.watches {
            let latest = response.services.remove(&watch.service);
            let mut latest = latest.with_context(|| format!("the node has omitted service {}", watch.name))?;
            // Behind a load balancer, the node may not have a new service yet. This request asks the other managers.
            if latest.result == WriteResult::Removed
                && !watch.has_failed()
                && self.client.service(&watch.service).await.is_ok()
            {
                latest.result = WriteResult::Running;
            }
            watch.progress = Some(latest);
            has_starting |= watch.is_starting();
        }
        self.fetch_canaries().await?;

        let circumstances = Circumstances {
            now: Instant::now(),
            has_timeout: self.args.timeout.is_some(),
            has_starting,
            steady_tasks: &self.steady_tasks,
        };
        for watch in self.watches.iter_mut().filter(|watch| !watch.has_failed()) {
            let has_ended = watch.judge(&circumstances);
            report(watch, has_ended, self.args, self.client, output).await?;
        }
        Ok(())
    }

    async fn fetch_canaries(&mut self) -> anyhow::Result<()> {
        let is_due = self.canaries_fetched.is_none_or(|fetched| fetched.elapsed() >= CANARY_INTERVAL);
        for watch in &mut self.watches {
            if !watch.progress.as_ref().is_some_and(|latest| latest.has_canary) {
                watch.canary = None;
            } else if is_due {
                watch.canary = match self.client.canary(&watch.service).await {
                    // The next poll reports the removal.
                    Err(error) if error.is_status(404) => None,
                    canary => canary?.map(|canary| canary.line()),
                };
                self.canaries_fetched = Some(Instant::now());
            }
        }
        Ok(())
    }
}

/// Prints a new failure of a task, and the end of the write if it has just ended.
async fn report(
    watch: &mut Watch,
    has_ended: bool,
    args: WaitArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    let Watch { name, goal, progress: Some(latest), end, reported, .. } = watch else { return Ok(()) };
    if let Some(task) = &latest.failure
        && *end != Some(End::Succeeded)
    {
        reported.add(name, task, client, output).await;
    }
    if !has_ended {
        return Ok(());
    }

    match end {
        Some(End::Succeeded) => {
            if let Some(left_out) = &latest.left_out {
                output.warning(left_out);
            }
            if !args.quiet {
                output.line(&goal.success_message(name))?;
            }
        }
        Some(End::CrashLoop(task)) => {
            failure::report(name, task, client, output).await;
            output.note(&crash_loop::message(name));
        }
        Some(End::Failed(_)) => output.note(&goal.failure_message(name, latest)),
        None => {}
    }
    Ok(())
}
