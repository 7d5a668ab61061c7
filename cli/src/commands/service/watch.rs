//! Decides when the wait for one write ends. The node supplies the result, and this module measures how long it lasts.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use shoal_api::progress::{Progress, Stage, TaskFailure, Write, WriteResult};

use super::crash_loop::CrashLoop;
use super::failure::Reported;
use super::goal::{Choice, Goal};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::commands) enum End {
    Succeeded,
    Failed(WriteResult),
    /// The tasks of a replica keep exiting. This task has exited last.
    CrashLoop(TaskFailure),
}

/// The facts of one poll that apply to all writes of a command.
pub(super) struct Circumstances<'a> {
    pub(super) now: Instant,
    pub(super) has_timeout: bool,
    /// Whether any service [is starting](Watch::is_starting).
    pub(super) has_starting: bool,
    pub(super) steady_tasks: &'a BTreeSet<String>,
}

#[derive(Debug)]
pub(in crate::commands) struct Watch {
    /// The ID or the name by which the node is asked.
    pub(in crate::commands) service: String,
    pub(in crate::commands) name: String,
    pub(super) write: Write,
    pub(in crate::commands) goal: Goal,
    /// The node's last response.
    pub(in crate::commands) progress: Option<Progress>,
    /// The state and the error rates of the canary that holds back the update.
    pub(in crate::commands) canary: Option<String>,
    pub(in crate::commands) end: Option<End>,
    pub(super) reported: Reported,
    /// When each task was first seen running.
    running_since: BTreeMap<String, Instant>,
    /// Since when the result has been one that ends the wait if it lasts.
    stuck_since: Option<Instant>,
    crashes: CrashLoop,
}

impl Watch {
    pub(super) fn new(service: &str, name: &str, write: Write, goal: Goal) -> Self {
        Self {
            service: service.to_owned(),
            name: name.to_owned(),
            write,
            goal,
            progress: None,
            canary: None,
            end: None,
            reported: Reported::default(),
            running_since: BTreeMap::new(),
            stuck_since: None,
            crashes: CrashLoop::default(),
        }
    }

    pub(in crate::commands) fn has_failed(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end != End::Succeeded)
    }

    /// Returns `true` if a task has failed or has no node, although the service may still recover.
    pub(in crate::commands) fn is_failing(&self) -> bool {
        self.progress.as_ref().is_some_and(|progress| {
            let has_crashed = progress.slots.iter().any(|slot| slot.crash.is_some() && !slot.is_steady);
            has_crashed || progress.failure.is_some() || progress.count(Stage::Blocked) > 0 || progress.wanted == 0
        })
    }

    /// Returns `true` if tasks are on their way, and nothing has gone wrong so far.
    pub(super) fn is_starting(&self) -> bool {
        let is_running = self.progress.as_ref().is_some_and(|progress| {
            progress.result == WriteResult::Running && progress.slots.iter().all(|slot| slot.crash.is_none())
        });
        self.end.is_none() && is_running && !self.is_failing()
    }

    /// Applies the last response. Returns `true` if that has changed the end: a write that has succeeded can still
    /// fail while the command waits for other services.
    pub(super) fn judge(&mut self, circumstances: &Circumstances<'_>) -> bool {
        let Circumstances { now, has_timeout, has_starting, steady_tasks } = *circumstances;
        // An application may exit until its database is up, without declaring that dependency. A replica may wait for
        // a port or a device that another service is about to release.
        if has_starting && !self.is_starting() {
            self.crashes = CrashLoop::default();
            self.stuck_since = None;
        }
        let Some(progress) = &self.progress else { return false };

        // As in the Docker CLI, a task must keep running for a while, or a crash loop would pass whenever it runs.
        let monitor = Duration::from_millis(progress.monitor_ms);
        let mut is_stable = true;
        let running = progress.slots.iter().filter(|slot| slot.stage == Stage::Running);
        for task in running.filter_map(|slot| slot.task.as_ref()).filter(|task| !steady_tasks.contains(*task)) {
            is_stable &= now - *self.running_since.entry(task.clone()).or_insert(now) >= monitor;
        }

        let stuck_since = self.stuck_since.take().unwrap_or(now);
        let end = match self.goal.choose(progress) {
            Choice::Succeed => Some(End::Succeeded),
            Choice::Verify if is_stable => Some(End::Succeeded),
            Choice::Fail => Some(End::Failed(progress.result)),
            _ if has_timeout || self.end.is_some() => None,
            Choice::FailAfter(limit) => {
                self.stuck_since = Some(stuck_since);
                (now - stuck_since >= limit).then_some(End::Failed(progress.result))
            }
            Choice::Wait | Choice::Verify => self.crashes.observe(now, progress).cloned().map(End::CrashLoop),
        };

        let has_changed = end.is_some() && end != self.end;
        if has_changed {
            self.end = end;
        }
        has_changed
    }
}
