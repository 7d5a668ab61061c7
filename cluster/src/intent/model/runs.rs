//! Records the runs of scheduled jobs.
//!
//! Each scheduled job has a register of its own, so starting a run never writes the service. The newest run determines
//! the revision of the job's tasks. Concurrent versions of the register are merged instead of being reported as a
//! conflict. See `docs/internals/rollouts.md#scheduled-jobs`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cmp::Reverse;

use serde::{Deserialize, Serialize};

use super::service::Service;
use crate::crdt::Register;
use crate::id::ServiceId;
use crate::intent::key::Key;
use crate::intent::{Entry, Intent};
use crate::mutation::{self, Mutation};
use crate::wire::extension::{self, Extensible};

/// The number of runs that are remembered for each job.
pub const RUNS_MAX: usize = 10;

/// The state of a job whose schedule is active.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scheduled {
    /// When the expression or the time zone was last changed, in milliseconds since the Unix epoch. Earlier ticks are
    /// never due.
    pub since_ms: u64,
    /// Not stored with the service, but copied from the job's own register when either is read.
    #[serde(skip)]
    pub runs: Runs,
}

/// The value of a scheduled job's register.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Runs {
    /// All ticks up to this time have been started, skipped or missed.
    pub handled_ms: u64,
    /// The [`Scheduled::since_ms`] that applied when `handled_ms` was written.
    pub since_ms: u64,
    /// The last [`RUNS_MAX`] runs, newest first. Only the newest run can be in progress.
    pub recent: Vec<Run>,
}

impl Extensible for Runs {}

/// One execution of a scheduled job. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Identifies the run, and is the revision of its tasks. All managers derive the same revision for a tick.
    pub revision: u64,
    /// The sequence number of the run. This is its due time, increased if necessary to exceed the previous number.
    pub order: u64,
    /// The revision of the task spec when the run started.
    pub spec: u64,
    /// The tick that caused the run, or `None` if an operator started it.
    pub tick_ms: Option<u64>,
    pub started_ms: u64,
    /// The number of ticks directly before this run that did not start in time.
    pub missed: u32,
    /// The number of ticks that were skipped because this run was still in progress.
    pub skipped: u32,
    /// The outcome and its time, or `None` while the run is in progress.
    pub end: Option<(Outcome, u64)>,
}

/// How a run ended. Among concurrent outcomes the greatest wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Outcome {
    /// A newer run started first.
    Replaced,
    /// A slot has used up its restart attempts.
    Failed,
    /// Every slot has completed.
    Succeeded,
}

impl Scheduled {
    /// Returns the latest past time that the schedule is known to have reached. It is later than
    /// [`Self::handled_ms`] only if a manager whose clock was in the past has rewound the schedule.
    pub(crate) fn reached_ms(&self, now_ms: u64) -> u64 {
        if mutation::on(Mutation::PastClockTrusted) {
            return self.handled_ms();
        }

        let known = self.runs.recent.iter().filter_map(|run| run.tick_ms).chain([self.since_ms]);
        known.filter(|time_ms| *time_ms <= now_ms).fold(self.handled_ms(), u64::max)
    }

    /// Returns the time after which the next tick is due.
    pub fn handled_ms(&self) -> u64 {
        // A manager that has applied this `since_ms` may also have corrected it, if it came from a wrong clock.
        if self.runs.since_ms == self.since_ms { self.runs.handled_ms } else { self.since_ms.max(self.runs.handled_ms) }
    }
}

impl Runs {
    /// Returns the run that is in progress.
    pub fn open(&self) -> Option<&Run> {
        self.recent.first().filter(|run| run.end.is_none())
    }

    /// Returns the run whose tasks have this revision.
    pub fn find(&self, revision: u64) -> Option<&Run> {
        self.recent.iter().find(|run| run.revision == revision)
    }

    /// Adds a run as the newest. It replaces the run that is in progress.
    pub(crate) fn start(&mut self, mut run: Run) {
        if let Some(previous) = self.recent.first_mut() {
            run.order = run.order.max(previous.order.saturating_add(1));
            previous.end.get_or_insert((Outcome::Replaced, run.started_ms));
        }

        self.recent.insert(0, run);
        self.recent.truncate(RUNS_MAX);
    }

    /// Merges the versions of a register. Returns `None` if the register has no valid value.
    pub(crate) fn of(register: &Register) -> Option<Self> {
        let values = register.versions().iter().filter_map(|version| version.value.as_ref());
        let decoded = values.filter_map(|value| extension::decode::<Self>(value).ok()).map(|(runs, _)| runs);
        let versions: Vec<Self> = decoded.filter(|runs| runs.recent.len() <= RUNS_MAX).collect();
        Self::merge(&versions)
    }

    /// Merges concurrent values. The result does not depend on their order.
    fn merge(versions: &[Self]) -> Option<Self> {
        let (handled_ms, since_ms) = versions.iter().map(|runs| (runs.handled_ms, runs.since_ms)).max()?;

        let mut by_revision: BTreeMap<u64, Run> = BTreeMap::new();
        for run in versions.iter().flat_map(|runs| &runs.recent) {
            by_revision.entry(run.revision).and_modify(|known| known.merge(run)).or_insert(*run);
        }

        let mut recent: Vec<Run> = by_revision.into_values().collect();
        recent.sort_by_key(|run| Reverse((run.order, run.revision)));
        recent.truncate(RUNS_MAX);
        for index in 1..recent.len() {
            let replaced_ms = recent[index - 1].started_ms;
            recent[index].end.get_or_insert((Outcome::Replaced, replaced_ms));
        }
        Some(Self { handled_ms, since_ms, recent })
    }
}

impl Run {
    /// Merges another manager's record of the same run.
    fn merge(&mut self, other: &Self) {
        self.order = self.order.max(other.order);
        self.spec = self.spec.max(other.spec);
        self.tick_ms = self.tick_ms.max(other.tick_ms);
        self.started_ms = self.started_ms.min(other.started_ms);
        // A tick was not missed if the other manager started it.
        self.missed = self.missed.min(other.missed);
        self.skipped = self.skipped.max(other.skipped);
        self.end = self.end.max(other.end);
    }
}

impl Service {
    /// Returns `true` for a scheduled job that has no run in progress. Such a job has no slots.
    pub fn is_idle(&self) -> bool {
        self.scheduled.as_ref().is_some_and(|scheduled| scheduled.runs.open().is_none())
    }

    /// Returns the revision under which the history keeps the current spec. The tasks of a scheduled job have the
    /// revision of their run instead.
    pub fn spec_revision(&self) -> u64 {
        if self.scheduled.is_some() { self.spec.task.revision() } else { self.revision }
    }

    /// Copies the runs into a scheduled job, and gives the job the revision of its newest run.
    pub(crate) fn apply_runs(&mut self, runs: Runs) {
        self.revision = runs.recent.first().map_or_else(|| self.spec_revision(), |run| run.revision);
        if let Some(scheduled) = &mut self.scheduled {
            scheduled.runs = runs;
        }
    }
}

impl Intent {
    /// Returns the jobs that have an active schedule, each with its state.
    pub fn scheduled_jobs(&self) -> impl Iterator<Item = (&Service, &Scheduled)> {
        self.jobs().filter_map(|service| Some((service, service.scheduled.as_ref()?)))
    }

    /// Returns the services whose runs are still stored although they were removed or have no schedule any more.
    pub fn orphaned_runs(&self) -> impl Iterator<Item = ServiceId> {
        let is_scheduled = |id: &ServiceId| self.service(id).is_some_and(|service| service.scheduled.is_some());
        self.served.with_runs().filter(move |id| !is_scheduled(id) && !self.is_frozen(id))
    }

    pub(crate) fn write_runs(&mut self, wall_ms: u64, service: &ServiceId, runs: &Runs) -> Entry {
        self.write(wall_ms, Key::runs(service), Some(extension::encode(runs)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(revision: u64, order: u64) -> Run {
        Run { revision, order, spec: 1, tick_ms: Some(order), started_ms: order, missed: 0, skipped: 0, end: None }
    }

    fn started(runs: &[Run]) -> Runs {
        let mut state = Runs::default();
        for run in runs {
            state.start(*run);
        }
        state
    }

    fn merged(one: &Runs, other: &Runs) -> Runs {
        let merged = Runs::merge(&[one.clone(), other.clone()]);
        assert_eq!(merged, Runs::merge(&[other.clone(), one.clone()]));
        merged.unwrap()
    }

    #[test]
    fn late_start_does_not_reopen_a_finished_run() {
        let finished = started(&[Run { end: Some((Outcome::Succeeded, 70)), ..run(7, 60) }]);
        let late = started(&[Run { started_ms: 90, missed: 3, ..run(7, 60) }]);
        assert_eq!(merged(&finished, &late), finished);
    }

    #[test]
    fn manual_run_survives_a_concurrent_write() {
        let manual = started(&[run(7, 60), run(8, 65)]);
        let finished = Runs { handled_ms: 120, ..started(&[Run { end: Some((Outcome::Failed, 70)), ..run(7, 60) }]) };

        let merged = merged(&manual, &finished);
        assert_eq!(merged.open(), Some(&run(8, 65)));
        assert_eq!((merged.recent[1].end, merged.handled_ms), (Some((Outcome::Failed, 70)), 120));
    }

    #[test]
    fn new_run_wins_even_if_its_clock_is_behind() {
        let before = started(&[run(7, 1_000_000)]);
        let after = started(&[run(7, 1_000_000), run(8, 5)]);
        assert_eq!(merged(&before, &after).open().map(|run| run.revision), Some(8));
    }

    #[test]
    fn only_recent_runs_are_kept() {
        let runs: Vec<Run> = (0..30).map(|number| run(number, number)).collect();
        let merged = merged(&started(&runs[..15]), &started(&runs[15..]));
        assert_eq!((merged.recent.len(), merged.recent[0].revision), (RUNS_MAX, 29));
    }
}
