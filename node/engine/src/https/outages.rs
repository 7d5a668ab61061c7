//! Delays the closing of connections to nodes that are down.
//!
//! A node whose daemon has crashed is declared down within a second, but its tasks and its proxy keep running. Their
//! connections continue if the daemon returns soon.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

const GRACE: Duration = Duration::from_secs(5);

/// The time at which each address became unreachable.
#[derive(Debug, Default)]
pub(super) struct Outages(BTreeMap<IpAddr, Instant>);

impl Outages {
    /// Removes the addresses that have not been unreachable for long enough. Returns `true` if there were any.
    pub(super) fn keep_lasting(&mut self, unreachable: &mut BTreeSet<IpAddr>, now: Instant) -> bool {
        self.0.retain(|address, _| unreachable.contains(address));
        unreachable.retain(|address| now >= *self.0.entry(*address).or_insert(now) + GRACE);
        unreachable.len() < self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_uninterrupted_outage_closes_connections() {
        let start = Instant::now();
        let mut outages = Outages::default();

        for (seconds, is_down, is_closed) in [(0, true, false), (2, false, false), (6, true, false), (11, true, true)] {
            let mut unreachable = is_down.then_some(IpAddr::from([10, 0, 0, 1])).into_iter().collect();
            let is_pending = outages.keep_lasting(&mut unreachable, start + Duration::from_secs(seconds));
            assert_eq!((!unreachable.is_empty(), is_pending), (is_closed, is_down && !is_closed), "{seconds}");
        }
    }
}
