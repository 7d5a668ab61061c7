//! Counts queries by their outcome.

use std::sync::atomic::{AtomicU64, Ordering};

/// The number of queries since the server started. Each query is counted in one field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Queries that the server answered itself, including those for names that do not exist.
    pub local: u64,
    /// Queries that an upstream resolver answered.
    pub forwarded: u64,
    /// Queries for external names that no upstream resolver answered, or that exceeded the limit of forwarded queries.
    pub failed: u64,
    /// Queries that were malformed, or came from a network that is not allowed.
    pub rejected: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) local: Counter,
    pub(crate) forwarded: Counter,
    pub(crate) failed: Counter,
    pub(crate) rejected: Counter,
}

#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Counters {
    pub(crate) fn read(&self) -> Stats {
        Stats {
            local: self.local.get(),
            forwarded: self.forwarded.get(),
            failed: self.failed.get(),
            rejected: self.rejected.get(),
        }
    }
}
