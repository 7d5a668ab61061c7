//! Lists the host's ruleset periodically, to warn about other firewalls that block task traffic.
//!
//! This runs apart from the rule updates, so that a slow `nft` cannot delay them.

use std::time::Duration;

use shoal_cluster::address::{Block, Pool};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::foreign::{DropDetector, Listing};
use super::worker::Applied;
use super::{batch, nft};
use crate::link::netlink::{POOL_PREFIX_V6, pool_v6};
use crate::warnings::Warnings;

/// How often the ruleset is checked for changes. Listing it takes a few milliseconds.
const INTERVAL: Duration = Duration::from_secs(3);

/// Keeps `warnings` up to date until the future is dropped.
pub(super) async fn run(pool: Pool, applied: watch::Receiver<Applied>, warnings: Warnings) {
    let mut monitor = Monitor { pool, seen: None, drop_detector: DropDetector::default(), warnings };
    loop {
        sleep(INTERVAL).await;
        let Some(own) = applied.borrow().policy.as_ref().map(|policy| policy.own) else { continue };

        let checked = spawn_blocking(move || {
            monitor.check(&own);
            monitor
        });
        let Ok(checked) = checked.await else { return };
        monitor = checked;
    }
}

struct Monitor {
    pool: Pool,
    /// The fingerprint from just before the last listing. `None` forces another listing even if nothing has changed.
    seen: Option<Vec<u8>>,
    drop_detector: DropDetector,
    warnings: Warnings,
}

impl Monitor {
    fn check(&mut self, own: &Block) {
        let current = batch::fingerprint().ok();
        // Also list the ruleset while there are warnings, because a fix may not change the fingerprint.
        if current.is_some() && current == self.seen && self.warnings.get().is_empty() {
            return;
        }

        // The rules thread reports it if nft does not work.
        let Ok(text) = nft::run(&["--terse", "list", "ruleset"], "") else { return };
        let pools = [self.pool.to_string(), format!("{}/{POOL_PREFIX_V6}", pool_v6(own))];
        let listing = Listing::read(&text, &pools);

        // Use one call per family, because nft 1.0.6 finds only the last table that a call lists from.
        let knocked = |family| nft::run(&["list", "set", family, "shoal", "knocked"], "").unwrap_or_default();
        let closed = listing.closed_ports(|| ["ip", "ip6"].map(knocked).concat());
        self.warnings.set([self.drop_detector.check(&listing), closed].concat());
        self.seen = current.filter(|_| !listing.has_input_filter());
    }
}
