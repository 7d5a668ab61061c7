//! Judges the tasks of one route by their last requests, and ejects a task that fails while the others succeed.
//!
//! An ejected task gets one trial request after each delay. See `docs/internals/https.md#failing-tasks`.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use hyper::Method;
use serde::{Deserialize, Serialize};

use crate::table::Task;

/// The number of outcomes that are kept for each task.
const OUTCOMES_MAX: usize = u64::BITS as usize;
/// A task is failing after this many failures in a row, and has recovered after this many successes in a row.
const STREAK: u32 = 5;
/// A task is also failing if this many of its last 64 requests have failed.
const FAILURES_MIN: u32 = 20;
/// A failing task becomes an outlier if it has this many times the failures of the better half of the tasks. The
/// factor is large, so that chance does not single out one of several tasks that fail alike.
const OUTLIER_FACTOR: u32 = 8;
/// It remains an outlier while it has more than this many times their failures.
const REMAINING_FACTOR: u32 = 2;
/// The longest delay before a trial, as a multiple of the first delay.
const DELAY_FACTOR_MAX: u32 = 12;
/// The delays start again from the first delay when a task has not been an outlier for this time.
const PROBATION: Duration = Duration::from_mins(10);
/// A recovered task is reported for this much longer, so that the report of a task that keeps relapsing is steady.
const REPORT_AFTER_RECOVERY: Duration = Duration::from_secs(10);
/// A task is no longer reported when its last failure is this old. This exceeds the longest delay before a trial.
const REPORT_MAX: Duration = Duration::from_secs(90);
/// Clients often leave within this time for reasons of their own, such as a click on another link.
pub(crate) const USUAL_WAIT: Duration = Duration::from_millis(500);
/// The time that a new task has to accept its first connection. Without a health check, it is ready before it listens.
const START_MAX: Duration = Duration::from_mins(5);
/// A waiting request tries to connect many times a second. Only one failure in this period counts.
const CONNECTION_FAILURE_PERIOD: Duration = Duration::from_secs(1);

/// The way in which a task has failed a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    /// The task responded with a 5xx status, or with a gRPC status that means the same.
    Status,
    /// The task closed the connection, or sent an invalid response.
    Broken,
    /// The task did not respond, even long after the client had given up.
    Hang,
    /// The task refused the connection, or did not accept it in time.
    Connection,
}

/// A task that fails the requests of one route.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingTask {
    pub id: [u8; 16],
    /// The host and the path of the route.
    pub route: String,
    /// The task's last failure.
    pub failure: Failure,
    /// The number of failures among the task's last `requests`.
    pub failures: u32,
    pub requests: u32,
    /// Whether the task gets only trial requests.
    pub is_ejected: bool,
}

/// The sender and the target of a request. Clients choose both, so only their hashes are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    client: u32,
    path: u32,
}

/// What it means that a client has left without a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Departure {
    /// The task is not at fault.
    Harmless,
    /// The task may be slow or hanging. The caller keeps the request open, and then calls [`Outliers::end_watch`].
    Watch,
    /// An earlier request is being watched, and decides for this request too.
    Pending,
    /// The task is already known to hang.
    Hang,
}

/// Which failing tasks of a route may be ejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ejects {
    Never,
    /// The clients of a sticky task would lose their sessions, so it must not answer at all.
    SilentTasks,
    Outliers,
}

/// The recent outcomes of the tasks of one route.
pub(crate) struct Outliers {
    first_delay: Duration,
    tasks: BTreeMap<SocketAddr, History>,
    /// The number of tasks that are ejected, which every request needs to know.
    ejected: usize,
}

struct History {
    id: [u8; 16],
    added: Instant,
    ejects: Ejects,
    /// One bit for each of the last 64 outcomes, which is set for a failure. The lowest bit is the latest outcome.
    outcomes: u64,
    /// The request of each outcome, starting with the latest. A failed connection has no request.
    sources: VecDeque<Option<Source>>,
    /// The number of failures since the last response.
    silent_failures: u32,
    last_failure: Option<(Failure, Instant)>,
    last_response: Option<Instant>,
    /// The last request that its client has left while the task was silent.
    last_left: Option<Source>,
    /// The request that is being watched, followed by those that wait for its outcome.
    watched: Vec<Source>,
    is_outlier: bool,
    /// The last time at which the task stopped being an outlier because its requests succeeded.
    recovered: Option<Instant>,
    /// Only an outlier can be ejected.
    ejection: Option<Ejection>,
    /// The delay of the last ejection, or zero.
    delay: Duration,
}

#[derive(Clone, Copy)]
struct Ejection {
    /// The start of the current delay.
    since: Instant,
    next_trial: Instant,
}

impl Source {
    pub(crate) fn new(client: IpAddr, method: &Method, path: &str) -> Self {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        Self { client: hasher.hash_one(client) as u32, path: hasher.hash_one((method, path)) as u32 }
    }
}

impl Outliers {
    pub(crate) fn new(first_delay: Duration) -> Self {
        Self { first_delay, tasks: BTreeMap::new(), ejected: 0 }
    }

    /// Replaces the tasks. Those that remain keep their history.
    pub(crate) fn set_tasks(&mut self, tasks: &[Task], ejects: Ejects, now: Instant) {
        let mut known = std::mem::take(&mut self.tasks);
        for task in tasks {
            let history = known.remove(&task.address).filter(|history| history.id == task.id);
            let mut history = history.unwrap_or_else(|| History::new(task.id, now));
            history.ejects = if task.is_canary { Ejects::Never } else { ejects };
            self.tasks.insert(task.address, history);
        }
        self.review();
    }

    pub(crate) fn has_ejected(&self) -> bool {
        self.ejected > 0
    }

    /// Returns `true` if a task is ejected, and its next trial is not due.
    pub(crate) fn is_avoided(&self, address: SocketAddr, now: Instant) -> bool {
        self.tasks.get(&address).and_then(|task| task.ejection).is_some_and(|ejection| now < ejection.next_trial)
    }

    /// Records that a task gets a request. If that is a trial, the next trial waits for its outcome or for one delay.
    pub(crate) fn record_choice(&mut self, address: SocketAddr, now: Instant) {
        if let Some(task) = self.tasks.get_mut(&address)
            && let Some(ejection) = &mut task.ejection
        {
            ejection.next_trial = now + task.delay;
        }
    }

    /// Records a response that is no failure.
    pub(crate) fn record_success(&mut self, address: SocketAddr, source: Source, now: Instant) {
        let Some(task) = self.tasks.get_mut(&address) else { return };
        task.add_outcome(Some(source), None);
        // A long body is counted after responses whose headers came later.
        task.last_response = task.last_response.max(Some(now));
        if !task.is_outlier {
            return;
        }

        if task.has_success_streak() {
            task.is_outlier = false;
            task.recovered = Some(now);
            self.ejected -= usize::from(task.ejection.take().is_some());
        } else if let Some(ejection) = &mut task.ejection {
            ejection.next_trial = now;
        }
    }

    /// Returns `true` if a task has answered no request `since` then.
    pub(crate) fn is_silent(&self, address: SocketAddr, since: Instant) -> bool {
        self.tasks.get(&address).is_some_and(|task| task.last_response.is_none_or(|at| at <= since))
    }

    /// Records that a client leaves now, after it has waited for a task `since` then.
    pub(crate) fn record_departure(
        &mut self,
        address: SocketAddr,
        source: Source,
        since: Instant,
        now: Instant,
    ) -> Departure {
        if now.saturating_duration_since(since) <= USUAL_WAIT || !self.is_silent(address, since) {
            return Departure::Harmless;
        }

        let is_unusual_path = self.serves_only_other_paths(source);
        let Some(task) = self.tasks.get_mut(&address) else { return Departure::Harmless };
        // A long poll may never get an answer. A task that hangs also leaves other paths unanswered.
        let is_same_path = task.last_left.replace(source).is_none_or(|last| last.path == source.path);
        if (is_unusual_path && is_same_path) || task.watched.len() >= OUTCOMES_MAX {
            return Departure::Harmless;
        }
        if task.silent_failures > 0 && matches!(task.last_failure, Some((Failure::Hang, _))) {
            return Departure::Hang;
        }

        task.watched.push(source);
        if task.watched.len() == 1 { Departure::Watch } else { Departure::Pending }
    }

    /// Returns the requests whose outcome a watch has decided, starting with the watched request.
    pub(crate) fn end_watch(&mut self, address: SocketAddr) -> Vec<Source> {
        self.tasks.get_mut(&address).map_or_default(|task| std::mem::take(&mut task.watched))
    }

    /// Returns `true` if a task would not be failing without one client or one path, and other requests succeed.
    fn blames_requests(&self, task: &History) -> bool {
        task.sources_of(true).any(|suspect| {
            let has_bad_client = !task.is_failing_without(|source| source.client == suspect.client)
                && task.sources_of(false).any(|source| source.client != suspect.client);
            // If another task serves the path, the request is fine and this task is not.
            let has_bad_path =
                !task.is_failing_without(|source| source.path == suspect.path) && self.serves_only_other_paths(suspect);
            has_bad_client || has_bad_path
        })
    }

    /// Returns `true` if requests succeed, but none for this path.
    fn serves_only_other_paths(&self, source: Source) -> bool {
        let mut served = self.tasks.values().flat_map(|task| task.sources_of(false)).peekable();
        served.peek().is_some() && served.all(|other| other.path != source.path)
    }

    /// Records the failure of a request that was `sent` at that time.
    pub(crate) fn record_failure(
        &mut self,
        address: SocketAddr,
        source: Option<Source>,
        failure: Failure,
        sent: Instant,
        now: Instant,
    ) {
        let Some(task) = self.tasks.get_mut(&address) else { return };
        if failure == Failure::Connection && task.excuses_failed_connection(now) {
            return;
        }

        task.add_outcome(source, Some(failure));
        task.last_failure = Some((failure, now));
        if failure == Failure::Status {
            task.last_response = Some(now);
        }

        // The review comes first, because this failure may show that an ejected task is no worse than the others.
        let reference = self.review();
        let has_room = self.ejected < self.ejected_max();
        let is_outlier = self.tasks.get(&address).is_some_and(|task| {
            let stands_out = is_failing(task.outcomes) && task.failures() >= reference * OUTLIER_FACTOR;
            task.is_outlier || (stands_out && !self.blames_requests(task))
        });
        let Some(task) = self.tasks.get_mut(&address) else { return };
        task.is_outlier = is_outlier;

        match task.ejection {
            // The requests that were already open when the delay began are no trials.
            Some(ejection) if sent < ejection.since => {}
            Some(_) => task.eject(self.first_delay, now),
            None if task.qualifies_for_ejection() && has_room => {
                if task.recovered.is_none_or(|at| now.saturating_duration_since(at) >= PROBATION) {
                    task.delay = Duration::ZERO;
                }
                task.eject(self.first_delay, now);
                self.ejected += 1;
            }
            None => {}
        }
    }

    /// Returns the outliers and the tasks that accept no connections. The route is given as its host and path.
    pub(crate) fn failing(&self, (host, path): &(String, String), now: Instant) -> Vec<FailingTask> {
        let mut failing = Vec::new();
        for task in self.tasks.values() {
            let Some((failure, failed)) = task.last_failure else { continue };
            let has_just_recovered =
                task.recovered.is_some_and(|at| now.saturating_duration_since(at) < REPORT_AFTER_RECOVERY);
            let refuses = failure == Failure::Connection && task.silent_failures >= STREAK;

            if (task.is_outlier || has_just_recovered || refuses) && now.saturating_duration_since(failed) < REPORT_MAX
            {
                failing.push(FailingTask {
                    id: task.id,
                    route: format!("{host}{path}"),
                    failure,
                    failures: task.failures(),
                    requests: task.sources.len() as u32,
                    is_ejected: task.ejection.is_some(),
                });
            }
        }
        failing
    }

    /// Returns how many tasks may be ejected at once. At least half of the tasks always get requests.
    fn ejected_max(&self) -> usize {
        self.tasks.len() / 2
    }

    /// Ends the ejections that are no longer justified or allowed. Returns the highest number of failures in the
    /// better half of the tasks.
    fn review(&mut self) -> u32 {
        let half = self.tasks.len() / 2;
        let mut failures: Vec<u32> = self.tasks.values().map(History::failures).collect();
        failures.sort_unstable();
        // A single task is compared with itself, so it is never an outlier.
        let reference = failures.get(half.saturating_sub(1)).copied().unwrap_or_default();

        let ejected_max = self.ejected_max();
        self.ejected = 0;
        for task in self.tasks.values_mut() {
            task.is_outlier &= task.failures() > reference * REMAINING_FACTOR;
            let has_room = self.ejected < ejected_max;
            if !task.qualifies_for_ejection() || !has_room {
                task.ejection = None;
            }
            self.ejected += usize::from(task.ejection.is_some());
        }
        reference
    }
}

impl History {
    fn new(id: [u8; 16], now: Instant) -> Self {
        Self {
            id,
            added: now,
            ejects: Ejects::Never,
            outcomes: 0,
            sources: VecDeque::new(),
            silent_failures: 0,
            last_failure: None,
            last_response: None,
            last_left: None,
            watched: Vec::new(),
            is_outlier: false,
            recovered: None,
            ejection: None,
            delay: Duration::ZERO,
        }
    }

    fn failures(&self) -> u32 {
        self.outcomes.count_ones()
    }

    fn add_outcome(&mut self, source: Option<Source>, failure: Option<Failure>) {
        self.outcomes = (self.outcomes << 1) | u64::from(failure.is_some());
        self.sources.truncate(OUTCOMES_MAX - 1);
        self.sources.push_front(source);

        let is_response = matches!(failure, None | Some(Failure::Status));
        self.silent_failures = if is_response { 0 } else { self.silent_failures.saturating_add(1) };
    }

    /// Returns each request, starting with the latest, and whether it has failed.
    fn requests(&self) -> impl DoubleEndedIterator<Item = (Option<Source>, bool)> {
        self.sources.iter().enumerate().map(|(bit, source)| (*source, (self.outcomes >> bit) & 1 == 1))
    }

    /// Returns the requests that have failed, or those that have succeeded.
    fn sources_of(&self, failures: bool) -> impl Iterator<Item = Source> {
        self.requests().filter(move |(_, has_failed)| *has_failed == failures).filter_map(|(source, _)| source)
    }

    fn is_failing_without(&self, is_left_out: impl Fn(Source) -> bool) -> bool {
        let others = self.requests().rev().filter(|(source, _)| !source.is_some_and(&is_left_out));
        is_failing(others.fold(0, |bits, (_, has_failed)| (bits << 1) | u64::from(has_failed)))
    }

    fn has_success_streak(&self) -> bool {
        self.outcomes.trailing_zeros() >= STREAK
    }

    /// Returns `true` if the task should be ejected, or stay ejected, provided that enough other tasks remain.
    fn qualifies_for_ejection(&self) -> bool {
        match self.ejects {
            Ejects::Never => false,
            Ejects::SilentTasks => self.is_outlier && self.silent_failures >= STREAK,
            Ejects::Outliers => self.is_outlier,
        }
    }

    fn excuses_failed_connection(&self, now: Instant) -> bool {
        let is_starting = self.last_response.is_none() && now.saturating_duration_since(self.added) < START_MAX;
        let is_repeated = self.last_failure.is_some_and(|(failure, at)| {
            failure == Failure::Connection && now.saturating_duration_since(at) < CONNECTION_FAILURE_PERIOD
        });
        is_starting || is_repeated
    }

    fn eject(&mut self, first_delay: Duration, now: Instant) {
        self.delay = (self.delay * 2).clamp(first_delay, first_delay * DELAY_FACTOR_MAX);
        self.ejection = Some(Ejection { since: now, next_trial: now + self.delay });
    }
}

fn is_failing(outcomes: u64) -> bool {
    outcomes.trailing_ones() >= STREAK || outcomes.count_ones() >= FAILURES_MIN
}
