//! Warns about other firewalls that block task traffic.
//!
//! Our counters and sets show over netlink whether packets are lost. Only then does `nft` list the host's ruleset, to
//! find the cause. This runs apart from the rule updates, so that a slow `nft` cannot delay them.

use std::io;
use std::time::Duration;

use shoal_cluster::address::{Block, Pool};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::changes::Family;
use super::foreign::{DropDetector, Listing};
use super::netlink::Netfilter;
use super::worker::Applied;
use super::{batch, nft};
use crate::link::netlink::{POOL_PREFIX_V6, pool_v6};
use crate::warnings::Warnings;

/// How often the counters and sets are checked.
const INTERVAL: Duration = Duration::from_secs(3);

/// Keeps `warnings` up to date until the future is dropped.
pub(super) async fn run(pool: Pool, applied: watch::Receiver<Applied>, warnings: Warnings) {
    let mut monitor = Monitor { pool, drop_detector: DropDetector::default(), warnings };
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
    drop_detector: DropDetector,
    warnings: Warnings,
}

impl Monitor {
    fn check(&mut self, own: &Block) {
        // If netlink does not work, the rules thread reports it.
        let Ok(is_blocked) = self.is_blocked() else { return };
        if !is_blocked {
            return self.warnings.set(Vec::new());
        }

        // The rules thread reports it if nft does not work.
        let Ok(text) = nft::run(&["--terse", "list", "ruleset"], "") else { return };
        let pools = [self.pool.to_string(), format!("{}/{POOL_PREFIX_V6}", pool_v6(own))];
        let listing = Listing::read(&text, &pools);

        // Use one call per family, because nft 1.0.6 finds only the last table that a call lists from.
        let knocked = |family| nft::run(&["list", "set", family, "shoal", "knocked"], "").unwrap_or_default();
        let closed = listing.closed_ports(|| ["ip", "ip6"].map(knocked).concat());
        self.warnings.set([self.drop_detector.warnings(&listing), closed].concat());
    }

    /// Returns `true` if task traffic is being dropped, or if no client gets through to some published port.
    fn is_blocked(&mut self) -> io::Result<bool> {
        let mut netfilter = Netfilter::open()?;
        let drops = self.drop_detector.update(&batch::counters(&mut netfilter)?);
        let mut has_closed_port = |family| batch::has_elements(&mut netfilter, family, "knocked");
        Ok(drops || has_closed_port(Family::V4)? || has_closed_port(Family::V6)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::load_balancer::tests::{elements, layout};
    use crate::firewall::rules::Rules;
    use crate::firewall::testing::in_new_namespace;

    #[test]
    #[ignore = "needs root"]
    fn only_lost_packets_need_a_listing() {
        in_new_namespace(|| {
            let mut monitor = Monitor {
                pool: Pool::default(),
                drop_detector: DropDetector::default(),
                warnings: Warnings::default(),
            };
            let mut is_blocked_after = |script: &str| {
                nft::load(script).unwrap();
                monitor.is_blocked().unwrap()
            };

            assert!(!is_blocked_after(&Rules::default().script()));
            assert!(!is_blocked_after(&elements(&[2]).script(&layout())));
            assert!(!is_blocked_after(&elements(&[2]).changes(&elements(&[2, 3])).script()));

            assert!(is_blocked_after("add element ip6 shoal knocked { tcp . 8080 }"));
            assert!(!is_blocked_after("flush set ip6 shoal knocked"));

            let count = |name| {
                format!("delete table inet shoal; table inet shoal {{ counter {name} {{ packets 9 bytes 1 }}; }}")
            };
            assert!(is_blocked_after(&count("forward_before")));
            assert!(!is_blocked_after(&count("forward_after")));
        });
    }
}
