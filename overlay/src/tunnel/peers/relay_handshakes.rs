//! Limits the concurrent handshakes through relays with peers that show no sign of NAT.
//!
//! Such a peer is usually just slow. Without a limit, a busy node would get several relayed handshakes from each of
//! its peers and start as many itself, which would keep it busy.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The limit in each direction.
const CONCURRENT_MAX: usize = 16;

/// The handshakes in one direction. With a shared limit, two nodes could use it up by dialling each other.
pub(super) struct RelayHandshakes(Arc<Semaphore>);

/// Permission for one handshake, until it is dropped.
pub(super) struct Permit {
    _slot: Option<OwnedSemaphorePermit>,
}

impl Default for RelayHandshakes {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CONCURRENT_MAX)))
    }
}

impl RelayHandshakes {
    /// Returns `None` if the limit is reached, unless there are signs that the peer `needs_relay`.
    pub(super) fn admit(&self, needs_relay: bool) -> Option<Permit> {
        if needs_relay {
            return Some(Permit { _slot: None });
        }
        Arc::clone(&self.0).try_acquire_owned().ok().map(|slot| Permit { _slot: Some(slot) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_applies_unless_a_relay_is_needed() {
        let handshakes = RelayHandshakes::default();
        let mut running: Vec<Permit> = (0..100).filter_map(|_| handshakes.admit(false)).collect();
        assert_eq!(running.len(), CONCURRENT_MAX);
        assert!(handshakes.admit(true).is_some());

        running.pop();
        assert!(handshakes.admit(false).is_some());
    }
}
