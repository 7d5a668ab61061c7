//! Logs that a member has reached a limit, at most once a minute for each member.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_cluster::NodeId;

const LOG_INTERVAL: Duration = Duration::from_mins(1);

/// The time of the last warning for each member.
#[derive(Debug, Default)]
pub(super) struct LimitLog(Mutex<HashMap<NodeId, Instant>>);

impl LimitLog {
    /// Records that `node` has reached its limit of `resource`.
    pub(super) fn reached(&self, node: NodeId, resource: &'static str) {
        let mut logged = self.0.lock();
        logged.retain(|_, at| at.elapsed() < LOG_INTERVAL);
        logged.entry(node).or_insert_with(|| {
            tracing::warn!(%node, "a member has reached its limit of {resource}; rejecting further ones");
            Instant::now()
        });
    }
}
