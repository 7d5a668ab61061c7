//! Says in the log that a member has reached a bound, once a minute for each.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_cluster::NodeId;

const PAUSE: Duration = Duration::from_secs(60);

/// Who was named lately, and when.
#[derive(Debug, Default)]
pub(super) struct Bounds(Mutex<HashMap<NodeId, Instant>>);

impl Bounds {
    /// Notes that a member is refused more of something.
    pub(super) fn reached(&self, node: NodeId, of: &'static str) {
        let mut named = self.0.lock();
        named.retain(|_, at| at.elapsed() < PAUSE);
        named.entry(node).or_insert_with(|| {
            tracing::warn!(%node, "a member has as many {of} as it may; further ones are refused");
            Instant::now()
        });
    }
}
