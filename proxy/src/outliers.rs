//! Judges the tasks of one route by their last requests, and ejects a task that fails while the others succeed.
//!
//! An ejected task gets one trial request after each delay. See `docs/internals/https.md#failing-tasks`.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::slow_paths::{PathKey, SlowPaths, USUAL_WAIT};
use crate::table::Task;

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
const PROBATION: Duration = Duration::from_secs(600);
/// A recovered task is reported for this much longer, so that the report of a task that keeps relapsing is steady.
const REPORT_AFTER_RECOVERY: Duration = Duration::from_secs(10);
/// A task is no longer reported when its last failure is this old, because its route has no requests.
const REPORT_MAX: Duration = Duration::from_secs(3_600);
/// The time that a new task has to accept its first connection. Without a health check, it is ready before it listens.
const START_MAX: Duration = Duration::from_secs(300);
/// A waiting request tries to connect many times a second. Only one failure in this period counts.
const CONNECTION_FAILURE_PERIOD: Duration = Duration::from_secs(1);

/// The way in which a task has failed a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    /// The task responded with a 5xx status.
    Status,
    /// The task closed the connection, or sent an invalid response.
    Broken,
    /// The task did not respond before the client gave up.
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
    /// Whether other tasks of the route succeed.
    pub is_outlier: bool,
    /// Whether the task gets only trial requests.
    pub is_ejected: bool,
}

/// The recent outcomes of the tasks of one route.
pub(crate) struct Outliers {
    first_delay: Duration,
    tasks: BTreeMap<SocketAddr, History>,
    /// The number of tasks that are ejected, which every request needs to know.
    ejected: usize,
    slow_paths: SlowPaths,
}

struct History {
    id: [u8; 16],
    added: Instant,
    may_be_ejected: bool,
    /// One bit for each of the last 64 outcomes, which is set for a failure. The lowest bit is the latest outcome.
    outcomes: u64,
    last_failure: Option<(Failure, Instant)>,
    last_response: Option<Instant>,
    /// The path and the wait of the last request on which the task seemed to hang, until its next success.
    suspected_hang: Option<(PathKey, Duration)>,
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

impl Outliers {
    pub(crate) fn new(first_delay: Duration) -> Self {
        Self { first_delay, tasks: BTreeMap::new(), ejected: 0, slow_paths: SlowPaths::default() }
    }

    /// Replaces the tasks. Those that remain keep their history.
    pub(crate) fn set_tasks(&mut self, tasks: &[Task], ejects: bool, now: Instant) {
        let mut known = std::mem::take(&mut self.tasks);
        for task in tasks {
            let history = known.remove(&task.address).filter(|history| history.id == task.id);
            let mut history = history.unwrap_or_else(|| History::new(task.id, now));
            history.may_be_ejected = ejects && !task.is_canary;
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

    /// Records a response with a status below 500, for which the client has waited this long.
    pub(crate) fn record_success(&mut self, address: SocketAddr, path: &str, waited: Duration, now: Instant) {
        let Some(task) = self.tasks.get_mut(&address) else { return };
        // The late responses of a task that has been hanging must not make its next hang look normal.
        if waited > USUAL_WAIT && !task.has_just_hung() {
            self.slow_paths.record(self.slow_paths.key(path), waited, now);
        } else if waited <= USUAL_WAIT {
            self.slow_paths.record_quick(path);
        }
        // A task that holds a long poll has the most open requests, so it may be silent only because it gets no
        // others. That shows when it answers for another path as soon as the client has left.
        if let Some((suspected, waited)) = task.suspected_hang.take()
            && !task.is_failing()
            && suspected != self.slow_paths.key(path)
        {
            self.slow_paths.record(suspected, waited, now);
        }

        // A long body is counted after responses whose headers came later.
        task.outcomes <<= 1;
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

    /// Returns `true` if the task is at fault for a client that has waited for it `since` then, and gives up now.
    ///
    /// The client of a long poll also leaves without a response. But its task answers other requests in the meantime,
    /// or the path is known to be slow.
    pub(crate) fn hangs(&mut self, address: SocketAddr, path: &str, since: Instant, now: Instant) -> bool {
        let Some(task) = self.tasks.get_mut(&address) else { return false };
        let path = self.slow_paths.key(path);
        let waited = now.saturating_duration_since(since);
        if task.last_response.is_some_and(|at| at > since) || self.slow_paths.is_usual(path, waited, now) {
            return false;
        }

        task.suspected_hang = Some((path, waited));
        true
    }

    /// Records the failure of a request that was `sent` at that time.
    pub(crate) fn record_failure(&mut self, address: SocketAddr, failure: Failure, sent: Instant, now: Instant) {
        let Some(task) = self.tasks.get_mut(&address) else { return };
        if failure == Failure::Connection && task.excuses_failed_connection(now) {
            return;
        }

        task.outcomes = (task.outcomes << 1) | 1;
        task.last_failure = Some((failure, now));
        if failure == Failure::Status {
            task.last_response = Some(now);
        }

        // The review comes first, because this failure may show that an ejected task is no worse than the others.
        let reference = self.review();
        let has_room = self.ejected < self.ejected_max();
        let Some(task) = self.tasks.get_mut(&address) else { return };
        task.is_outlier |= task.is_failing() && task.failures() >= reference * OUTLIER_FACTOR;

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

    /// Returns the tasks that fail the requests of this route, which is given as its host and path.
    pub(crate) fn failing(&self, (host, path): &(String, String), now: Instant) -> Vec<FailingTask> {
        let mut failing = Vec::new();
        for task in self.tasks.values() {
            let Some((failure, failed)) = task.last_failure else { continue };
            let has_just_recovered =
                task.recovered.is_some_and(|at| now.saturating_duration_since(at) < REPORT_AFTER_RECOVERY);
            let is_outlier = task.is_outlier || has_just_recovered;
            let still_fails = task.is_failing() && !task.has_success_streak();

            if (is_outlier || still_fails) && now.saturating_duration_since(failed) < REPORT_MAX {
                let is_ejected = task.ejection.is_some();
                failing.push(FailingTask {
                    id: task.id,
                    route: format!("{host}{path}"),
                    failure,
                    is_outlier,
                    is_ejected,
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
            may_be_ejected: false,
            outcomes: 0,
            last_failure: None,
            last_response: None,
            suspected_hang: None,
            is_outlier: false,
            recovered: None,
            ejection: None,
            delay: Duration::ZERO,
        }
    }

    fn failures(&self) -> u32 {
        self.outcomes.count_ones()
    }

    fn is_failing(&self) -> bool {
        self.outcomes.trailing_ones() >= STREAK || self.failures() >= FAILURES_MIN
    }

    fn has_success_streak(&self) -> bool {
        self.outcomes.trailing_zeros() >= STREAK
    }

    /// Returns `true` if the task should be ejected, or stay ejected, provided that enough other tasks remain.
    fn qualifies_for_ejection(&self) -> bool {
        self.is_outlier && self.may_be_ejected
    }

    fn has_just_hung(&self) -> bool {
        self.is_outlier && matches!(self.last_failure, Some((Failure::Hang, _)))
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
