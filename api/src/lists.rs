//! The end of a log that is merged from several nodes. It says what is missing.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The maximum number of entries in one response.
pub const ENTRIES_MAX: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tail<T> {
    /// The newest entries that match the request, oldest first.
    pub entries: Vec<T>,
    /// Whether earlier entries match too.
    pub has_more: bool,
    /// The nodes whose entries may be missing, each with the reason.
    pub unanswered: BTreeMap<String, String>,
}

impl<T> Tail<T> {
    /// Drops the oldest entries beyond a limit, and records that.
    pub fn keep_last(&mut self, limit: usize) {
        let excess = self.entries.len().saturating_sub(limit);
        self.entries.drain(..excess);
        self.has_more |= excess > 0;
    }
}
