//! Counts the requests of each service.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::StatusCode;
use serde::{Deserialize, Serialize};

/// The upper bounds of the latency histogram's buckets.
pub const LATENCY_BOUNDS_MS: [u64; 12] = [1, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000];

/// The requests of one service since the proxy started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceMetrics {
    /// The number of responses in each status class, from 1xx to 5xx.
    pub responses: [u64; 5],
    /// The number of responses in each bucket of [`LATENCY_BOUNDS_MS`], followed by the slower responses.
    pub latency_buckets: Vec<u64>,
    /// The sum of the times until the response headers arrived, in microseconds.
    pub latency_sum_us: u64,
    /// The number of times that a request was tried again.
    pub retries: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    responses: [AtomicU64; 5],
    latency_buckets: [AtomicU64; LATENCY_BOUNDS_MS.len() + 1],
    latency_sum_us: AtomicU64,
    retries: AtomicU64,
    /// The number of responses below 500 at the time of the last error.
    successes_at_error: AtomicU64,
    /// The number of errors in a row up to the last error.
    error_streak: AtomicU64,
}

impl Counters {
    pub(crate) fn count_response(&self, status: StatusCode, latency: Duration) {
        let class = usize::from(status.as_u16() / 100).clamp(1, 5);
        self.responses[class - 1].fetch_add(1, Relaxed);
        if class == 5 {
            let successes = self.successes();
            if self.successes_at_error.swap(successes, Relaxed) != successes {
                self.error_streak.store(0, Relaxed);
            }
            self.error_streak.fetch_add(1, Relaxed);
        }

        let micros = latency.as_micros() as u64;
        let bucket = LATENCY_BOUNDS_MS.partition_point(|bound| bound * 1_000 < micros);
        self.latency_buckets[bucket].fetch_add(1, Relaxed);
        self.latency_sum_us.fetch_add(micros, Relaxed);
    }

    pub(crate) fn successes_since_error(&self) -> u64 {
        self.successes().saturating_sub(self.successes_at_error.load(Relaxed))
    }

    pub(crate) fn errors_since_success(&self) -> u64 {
        if self.successes_since_error() == 0 { self.error_streak.load(Relaxed) } else { 0 }
    }

    fn successes(&self) -> u64 {
        self.responses[..4].iter().map(|count| count.load(Relaxed)).sum()
    }

    pub(crate) fn count_retry(&self) {
        self.retries.fetch_add(1, Relaxed);
    }

    pub(crate) fn read(&self) -> ServiceMetrics {
        ServiceMetrics {
            responses: self.responses.each_ref().map(|count| count.load(Relaxed)),
            latency_buckets: self.latency_buckets.iter().map(|count| count.load(Relaxed)).collect(),
            latency_sum_us: self.latency_sum_us.load(Relaxed),
            retries: self.retries.load(Relaxed),
        }
    }
}
