//! Warns about other firewalls that block task traffic.
//!
//! Our counters and sets show over netlink whether packets are lost. Only then does `nft` list the host's ruleset, to
//! find the cause. This runs apart from the rule updates, so that a slow `nft` cannot delay them.

use std::io;
use std::time::Duration;

use shoal_cluster::address::{Block, Pool};
use shoal_sys::error_chain::chain;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::changes::{Family, TABLE};
use super::foreign::{self, DropDetector, Listing};
use super::netlink::Netfilter;
use super::worker::Applied;
use super::{admission, batch, local, nft};
use crate::warnings::Warnings;

/// How often the counters and sets are checked.
const INTERVAL: Duration = Duration::from_secs(3);

/// Keeps `warnings` up to date until the future is dropped.
pub(super) async fn run(pool: Pool, applied: watch::Receiver<Applied>, warnings: Warnings) {
    let mut monitor = Monitor { pool, drop_detector: DropDetector::default(), listing: None, warnings };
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
    /// The other firewalls at the last check, if they blocked traffic.
    listing: Option<Listing>,
    warnings: Warnings,
}

impl Monitor {
    fn check(&mut self, own: &Block) {
        // If netlink does not work, the rules thread reports it.
        let Ok(is_blocked) = self.is_blocked() else { return };
        let previous = self.listing.take();
        if !is_blocked {
            return self.warnings.set(Vec::new());
        }

        let listing = match Listing::of_host(self.pool, own) {
            Ok(listing) => listing,
            Err(error) => {
                return self
                    .warnings
                    .set(vec![format!("another firewall of this host drops packets: {}", chain(&error))]);
            }
        };
        if previous.is_some_and(|previous| previous.managed != listing.managed) {
            // The packets were dropped by rules that have changed since.
            self.drop_detector.blocked.clear();
            foreign::forget_closed_ports();
        }

        // Use one call per family, because nft 1.0.6 finds only the last table that a call lists from.
        let knocked = |family| nft::run(&["list", "set", family, "shoal", "knocked"], "").unwrap_or_default();
        let closed = listing.closed_ports(&(["ip", "ip6"].map(knocked).concat() + &admission::knocked()));
        self.warnings.set([listing.warnings(&self.drop_detector.blocked), closed].concat());
        self.listing = Some(listing);
    }

    /// Returns `true` if task traffic is being dropped, or if no client gets through to some published port.
    fn is_blocked(&mut self) -> io::Result<bool> {
        let mut netfilter = Netfilter::open()?;
        let mut counters = batch::counters(TABLE, &mut netfilter)?;
        counters.extend(batch::counters(local::NAME, &mut netfilter)?);
        let drops = self.drop_detector.update(&counters);
        let closes_container = admission::has_knocked(&mut netfilter)?;
        let mut has_closed_port = |family| batch::has_elements(TABLE, &mut netfilter, family, "knocked");
        Ok(drops || closes_container || has_closed_port(Family::V4)? || has_closed_port(Family::V6)?)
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
                listing: None,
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
