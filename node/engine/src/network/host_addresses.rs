//! Watches the addresses of the host's own interfaces, which the node reports to all other nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use shoal_cluster::limits::HOST_ADDRESSES_MAX;
use shoal_sys::host;
use shoal_sys::supervisor;
use tokio::sync::watch;

const INTERVAL: Duration = Duration::from_secs(5);
/// The time after which all nodes normally know a new address.
pub const REPORTED_WITHIN: Duration = INTERVAL.saturating_add(Duration::from_secs(2));

/// Starts watching in the background, until the receiver is dropped. `overlay` is the name of the overlay's interface.
pub fn watch(overlay: String) -> watch::Receiver<Vec<IpAddr>> {
    let read = move || select(host::assigned().filter(|entry| entry.interface != overlay).map(|entry| entry.address));
    let (sender, receiver) = watch::channel(read());

    // Listing interfaces waits for a kernel lock, which can take seconds while many containers start or stop.
    supervisor::spawn_thread("host-addresses", move || {
        while !sender.is_closed() {
            std::thread::sleep(INTERVAL);

            let addresses = read();
            sender.send_if_modified(|reported| std::mem::replace(reported, addresses) != *reported);
        }
    });
    receiver
}

/// Returns the global addresses, sorted. If there are too many, the interfaces that were created first are preferred.
///
/// The links of tasks have only link-local addresses on the host, so they never appear.
fn select(assigned: impl Iterator<Item = IpAddr>) -> Vec<IpAddr> {
    let is_link_local = |address: &IpAddr| match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    let global = assigned.filter(|address| !address.is_loopback() && !is_link_local(address));
    let (mut v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = global.partition(IpAddr::is_ipv4);

    // Many addresses of one family must not displace the other family.
    v4.truncate(HOST_ADDRESSES_MAX - v6.len().min(HOST_ADDRESSES_MAX / 2));
    let selected: BTreeSet<IpAddr> = v4.into_iter().chain(v6).take(HOST_ADDRESSES_MAX).collect();
    selected.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn global_addresses_of_both_families_are_kept() {
        let parse = |text: &str| text.parse::<IpAddr>().unwrap();
        let local = ["127.0.0.1", "::1", "169.254.1.1", "fe80::1"].map(parse);
        let bridges = (0..30).map(|number| IpAddr::from([172, 17, number, 1]));
        let assigned = local.into_iter().chain([parse("192.0.2.1")]).chain(bridges).chain([parse("2001:db8::1")]);

        let selected = select(assigned);
        assert_eq!(selected.len(), HOST_ADDRESSES_MAX);
        assert!(selected.ends_with(&["192.0.2.1", "2001:db8::1"].map(parse)));
        assert!(!local.iter().any(|address| selected.contains(address)));
    }
}
