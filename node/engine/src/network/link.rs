//! Finds out whether this node's own network link is down, while other members do not respond.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::membership::member::MemberState;
use shoal_cluster::{NodeId, Views};
use shoal_sys::host::{self, Assigned};
use shoal_sys::supervisor;
use tokio::sync::watch;

const INTERVAL: Duration = Duration::from_millis(500);

/// Starts watching in the background. The value is `true` while the link is down. `overlay` is the name of the
/// overlay's interface.
pub fn watch(own: NodeId, overlay: String, mut views: watch::Receiver<Arc<Views>>) -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);
    supervisor::spawn("link", async move {
        let mut link = Link::default();
        while let Ok(mut assigned) = tokio::task::spawn_blocking(|| Vec::from_iter(host::assigned())).await {
            assigned.retain(|entry| entry.interface != overlay);
            let advertised = views.borrow().member(&own).map(|member| member.meta.gossip.ip());
            let is_down = advertised.is_some_and(|address| link.is_down(address, &assigned));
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
}

impl Link {
    fn is_down(&mut self, advertised: IpAddr, assigned: &[Assigned]) -> bool {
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
    fn only_the_advertised_interface_counts() {
        let own = [192, 0, 2, 1];
        let bridge = [172, 17, 0, 1];
        let mut link = Link::default();

        assert!(!link.is_down(own.into(), &[assigned(own, true)]));
        assert!(link.is_down(own.into(), &[assigned(own, false), assigned(bridge, true)]));
        assert!(link.is_down(own.into(), &[assigned(bridge, true)]));
    }

    #[test]
    fn any_interface_counts_behind_nat() {
        let public = [192, 0, 2, 1].into();
        let mut link = Link::default();

        assert!(!link.is_down(public, &[assigned([10, 0, 0, 1], true)]));
        assert!(link.is_down(public, &[assigned([10, 0, 0, 1], false), assigned([127, 0, 0, 1], true)]));
    }
}
