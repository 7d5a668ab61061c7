//! Counts requests by route and by the revision of the task that received them.
//!
//! The proxy also keeps the counts of the last minutes, so a reader needs no state and a daemon restart loses nothing.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::ops::AddAssign;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::metrics::{Counters, LATENCY_BOUNDS_MS};

/// The time between two calls of [`Traffic::tick`].
pub(crate) const TICK: Duration = Duration::from_secs(10);
/// The number of whole ticks in [`Series::recent`].
const RECENT_TICKS: usize = 6;
/// The number of whole ticks in [`Series::five_minutes`].
const TICKS_MAX: usize = 30;
/// The number of ticks for which a series is kept after its last use.
const UNUSED_TICKS_MAX: u32 = 60;
const UNUSED_SERIES_MAX: usize = 4_096;

/// The requests in some period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// The number of responses that clients got, and of requests on which a task hung until the client gave up.
    pub requests: u64,
    /// The number of responses with a 5xx status or a gRPC failure, and of requests on which a task hung.
    pub errors: u64,
    /// The other requests that a task left without a response, because the proxy tried again or the client left.
    pub unanswered: u64,
    /// The sum of the times until the response headers arrived, in microseconds.
    pub latency_sum_us: u64,
    /// The number of responses in each bucket of [`LATENCY_BOUNDS_MS`], followed by the slower responses.
    pub latency_buckets: [u64; LATENCY_BOUNDS_MS.len() + 1],
}

impl Counts {
    /// Returns the growth since an earlier reading of the same series.
    pub fn since(self, earlier: Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }

    /// Returns the upper bound of the bucket that contains a percentile, or `None` without requests. The result
    /// is at most the last of [`LATENCY_BOUNDS_MS`].
    pub fn latency_ms(&self, percent: u64) -> Option<u64> {
        let all = self.latency_buckets.into_iter().fold(0, u64::saturating_add);
        if all == 0 {
            return None;
        }

        let mut remaining = all.saturating_mul(percent).div_ceil(100);
        for (bound, count) in LATENCY_BOUNDS_MS.into_iter().zip(self.latency_buckets) {
            if count >= remaining {
                return Some(bound);
            }
            remaining -= count;
        }
        LATENCY_BOUNDS_MS.last().copied()
    }

    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            requests: operation(self.requests, other.requests),
            errors: operation(self.errors, other.errors),
            unanswered: operation(self.unanswered, other.unanswered),
            latency_sum_us: operation(self.latency_sum_us, other.latency_sum_us),
            latency_buckets: std::array::from_fn(|at| operation(self.latency_buckets[at], other.latency_buckets[at])),
        }
    }

    fn of(counters: &Counters) -> Self {
        let metrics = counters.read();
        let [.., errors] = metrics.responses;
        Self {
            requests: metrics.responses.iter().sum(),
            errors,
            unanswered: metrics.retries,
            latency_sum_us: metrics.latency_sum_us,
            latency_buckets: metrics.latency_buckets.try_into().unwrap_or_default(),
        }
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        *self = self.combine(other, u64::saturating_add);
    }
}

/// A period in which a route has a canary. Its requests are counted apart from earlier requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CanaryPeriod {
    pub id: u64,
    pub old_tasks: usize,
    pub new_tasks: usize,
}

/// The properties that the requests of a [`Series`] share.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct SeriesKey {
    pub host: String,
    /// The route's path prefix. It is empty for the whole host.
    pub path: String,
    /// The name of the service.
    pub service: String,
    /// The revision of the task, or `None` if the request reached no task.
    pub revision: Option<u64>,
    /// The rollout whose canary was running.
    pub rollout: Option<CanaryPeriod>,
}

/// The requests with one key on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Series {
    /// Changes whenever `total` starts again from zero.
    pub id: u64,
    pub key: SeriesKey,
    pub total: Counts,
    /// The requests of the last 60 to 70 seconds.
    pub recent: Counts,
    /// The requests of the last 300 to 310 seconds.
    pub five_minutes: Tally,
    /// The requests of the last 10 to 20 seconds.
    pub latest: Tally,
    pub successes_since_error: u64,
    pub errors_since_success: u64,
}

/// The first two numbers of [`Counts`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    pub requests: u64,
    pub errors: u64,
}

impl From<Counts> for Tally {
    fn from(counts: Counts) -> Self {
        Self { requests: counts.requests, errors: counts.errors }
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
    }
}

/// All series of a proxy.
#[derive(Default)]
pub(crate) struct Traffic(BTreeMap<SeriesKey, Entry>);

struct Entry {
    id: u64,
    /// Routes and open requests hold further references.
    counters: Arc<Counters>,
    /// The totals at the last ticks, oldest first.
    readings: VecDeque<Counts>,
    unused_ticks: u32,
}

impl Traffic {
    /// Returns the counters of a series, which is created if necessary.
    pub(crate) fn counters(&mut self, key: SeriesKey) -> Arc<Counters> {
        let entry = self.0.entry(key).or_insert_with_key(|key| Entry {
            id: RandomState::new().hash_one(key),
            counters: Arc::default(),
            readings: [Counts::default()].into(),
            unused_ticks: 0,
        });
        entry.unused_ticks = 0;
        Arc::clone(&entry.counters)
    }

    /// Moves the window of recent requests, and forgets old series.
    pub(crate) fn tick(&mut self) {
        let mut unused = 0;
        self.0.retain(|_, entry| {
            entry.readings.push_back(Counts::of(&entry.counters));
            if entry.readings.len() > TICKS_MAX + 1 {
                entry.readings.pop_front();
            }
            if Arc::strong_count(&entry.counters) > 1 {
                return true;
            }

            unused += 1;
            entry.unused_ticks += 1;
            entry.unused_ticks <= UNUSED_TICKS_MAX && unused <= UNUSED_SERIES_MAX
        });
    }

    /// Returns the series that have had a request.
    pub(crate) fn read(&self) -> Vec<Series> {
        let mut series = Vec::new();
        for (key, entry) in &self.0 {
            let total = Counts::of(&entry.counters);
            if total != Counts::default() {
                let last = |ticks: usize| total.since(entry.readings[entry.readings.len().saturating_sub(ticks + 1)]);
                series.push(Series {
                    id: entry.id,
                    key: key.clone(),
                    total,
                    recent: last(RECENT_TICKS),
                    five_minutes: last(TICKS_MAX).into(),
                    latest: last(1).into(),
                    successes_since_error: entry.counters.successes_since_error(),
                    errors_since_success: entry.counters.errors_since_success(),
                });
            }
        }
        series
    }
}

#[cfg(test)]
mod tests {
    use hyper::StatusCode;

    use super::*;

    #[test]
    fn requests_are_recent_for_a_minute_and_outlive_their_route() {
        let mut traffic = Traffic::default();
        traffic.counters(SeriesKey::default()).count_response(StatusCode::BAD_GATEWAY, Duration::ZERO);

        for tick in 1..=UNUSED_TICKS_MAX {
            traffic.tick();
            let series = &traffic.read()[0];
            assert_eq!((series.total.errors, series.recent.errors), (1, u64::from(tick <= 6)), "tick {tick}");
            assert_eq!([series.latest.errors, series.five_minutes.errors], [tick <= 1, tick <= 30].map(u64::from));
        }
        traffic.tick();
        assert_eq!(traffic.read(), []);
    }

    #[test]
    fn error_restarts_the_count_of_successes() {
        let counters = Counters::default();
        for status in [StatusCode::OK, StatusCode::BAD_GATEWAY, StatusCode::OK, StatusCode::NOT_FOUND] {
            counters.count_response(status, Duration::ZERO);
        }
        assert_eq!((counters.successes_since_error(), counters.errors_since_success()), (2, 0));

        for _ in 0..3 {
            counters.count_response(StatusCode::BAD_GATEWAY, Duration::ZERO);
        }
        assert_eq!((counters.successes_since_error(), counters.errors_since_success()), (0, 3));
    }

    #[test]
    fn percentile_is_the_bound_of_its_bucket() {
        let counters = Counters::default();
        assert_eq!(Counts::of(&counters).latency_ms(50), None);

        for ms in [3, 4, 70, 60_000] {
            counters.count_response(StatusCode::OK, Duration::from_millis(ms));
        }
        let counts = Counts::of(&counters);
        assert_eq!([50, 75, 99].map(|percent| counts.latency_ms(percent)), [Some(5), Some(100), Some(10_000)]);
    }
}
