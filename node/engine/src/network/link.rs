//! Finds out whether this node has lost its own network, while other members do not respond.
//!
//! A direct cable also loses its carrier when the machine at its other end fails. So the link counts as down only if
//! clients cannot reach the node in another way.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_cluster::membership::member::MemberState;
use shoal_cluster::{NodeId, Views};
use shoal_overlay::local::uplinks;
use shoal_sys::host::{self, Assigned};
use shoal_sys::supervisor;
use tokio::sync::watch;

const INTERVAL: Duration = Duration::from_millis(500);
/// After this time, any other interface with a carrier counts. It may be a LAN without a router, or only a bridge.
const OTHER_INTERFACE_WAIT: Duration = Duration::from_mins(5);

/// Starts watching in the background. The value is `true` while the link is down. `overlay` is the name of the
/// overlay's interface.
pub fn watch(own: NodeId, overlay: String, mut views: watch::Receiver<Arc<Views>>) -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);
    supervisor::spawn("link", async move {
        let mut link = Link::default();
        let read = || (Vec::from_iter(host::assigned()), uplinks(&[]));
        while let Ok((mut assigned, uplinks)) = tokio::task::spawn_blocking(read).await {
            assigned.retain(|entry| entry.interface != overlay);
            let advertised = views.borrow().member(&own).map(|member| member.meta.gossip.ip());
            let is_down = advertised.is_some_and(|address| link.is_down(address, &assigned, &uplinks, Instant::now()));
            sender.send_if_modified(|was_down| std::mem::replace(was_down, is_down) != is_down);

            tokio::time::sleep(INTERVAL).await;
            if sender.is_closed() || views.wait_for(|views| is_down || is_in_doubt(views)).await.is_err() {
                return;
            }
        }
    });
    receiver
}

fn is_in_doubt(views: &Views) -> bool {
    views.standing.is_isolated() || views.members.iter().any(|member| member.state == MemberState::Suspect)
}

#[derive(Default)]
struct Link {
    /// The advertised address, once an interface has had it. Behind NAT, no interface ever has it.
    local: Option<IpAddr>,
    /// Since when the advertised address has had no carrier.
    lost_at: Option<Instant>,
}

impl Link {
    /// `uplinks` are the interfaces that have a default route.
    fn is_down(&mut self, advertised: IpAddr, assigned: &[Assigned], uplinks: &BTreeSet<String>, now: Instant) -> bool {
        if !self.lacks_carrier(advertised, assigned) {
            self.lost_at = None;
            return false;
        }

        let has_waited = now.duration_since(*self.lost_at.get_or_insert(now)) >= OTHER_INTERFACE_WAIT;
        let mut others = assigned.iter().filter(|entry| entry.is_running && !entry.address.is_loopback());
        !others.any(|entry| has_waited || uplinks.contains(&entry.interface))
    }

    fn lacks_carrier(&mut self, advertised: IpAddr, assigned: &[Assigned]) -> bool {
        if assigned.iter().any(|entry| entry.address == advertised) {
            self.local = Some(advertised);
        }

        let mut running = assigned.iter().filter(|entry| entry.is_running).map(|entry| entry.address);
        if self.local == Some(advertised) {
            running.all(|address| address != advertised)
        } else {
            !advertised.is_loopback() && running.all(|address| address.is_loopback())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assigned(address: [u8; 4], is_running: bool) -> Assigned {
        Assigned { interface: String::new(), address: address.into(), is_running }
    }

    #[test]
    fn advertised_interface_must_have_the_carrier() {
        let own = [192, 0, 2, 1];
        let bridge = [172, 17, 0, 1];
        let mut link = Link::default();

        assert!(!link.lacks_carrier(own.into(), &[assigned(own, true)]));
        assert!(link.lacks_carrier(own.into(), &[assigned(own, false), assigned(bridge, true)]));
        assert!(link.lacks_carrier(own.into(), &[assigned(bridge, true)]));
    }

    #[test]
    fn any_interface_counts_behind_nat() {
        let public = [192, 0, 2, 1].into();
        let mut link = Link::default();

        assert!(!link.lacks_carrier(public, &[assigned([10, 0, 0, 1], true)]));
        assert!(link.lacks_carrier(public, &[assigned([10, 0, 0, 1], false), assigned([127, 0, 0, 1], true)]));
    }

    #[test]
    fn node_that_clients_can_reach_has_a_link() {
        let own = [10, 0, 0, 1];
        let public = Assigned { interface: "eth1".to_owned(), ..assigned([192, 0, 2, 1], true) };
        let interfaces = [assigned(own, false), assigned([127, 0, 0, 1], true), public];
        let start = Instant::now();
        let later = start + OTHER_INTERFACE_WAIT;
        let mut link = Link::default();

        assert!(!link.is_down(own.into(), &interfaces, &["eth1".to_owned()].into(), start));
        assert!(link.is_down(own.into(), &interfaces, &BTreeSet::new(), start));
        assert!(!link.is_down(own.into(), &interfaces, &BTreeSet::new(), later));
        assert!(link.is_down(own.into(), &interfaces[..2], &["eth1".to_owned()].into(), later));
    }
}
