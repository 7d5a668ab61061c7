//! Ends the tracked connections that a change of the load balancing rules has made obsolete.
//!
//! The rules see only the first packet of a connection. Without this cleanup, the kernel would send a UDP flow to a
//! stopped task for as long as the client sends, and a TCP connection to a dead node would stay open for minutes.
//!
//! A pass makes the kernel walk its whole hash table, which takes milliseconds even if the table is empty. Changes
//! that cannot make a connection obsolete, such as an additional task, therefore cause no pass. Neither do changes to
//! a virtual address that this host has never [contacted](super::contacted).

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

use super::conntrack::{self, Entry, Selection, Tuple};
use super::contacted::Contacted;
use super::load_balancer::{Elements, Layout};
use crate::ingress::raw_sockets::{Clients, host_addresses};
use crate::packet::{TCP, UDP, segment};
use crate::warnings::Warnings;

/// The minimum time between two passes, each of which reads the whole conntrack table.
const PAUSE: Duration = Duration::from_millis(100);
/// Each change is followed by a second pass after this time, for packets that were in flight during the first.
pub(super) const SECOND_PASS: Duration = Duration::from_secs(1);

/// The cleanup that a change of the tables needs, in order of effort.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cleanup {
    /// Obsolete connections are unlikely, so the second pass is enough.
    Later,
    Now,
    /// Like `Now`, and the connections to nodes that are down must be reset.
    Reset,
}

/// The load balancing tables as they are in the kernel.
#[derive(Clone, Debug)]
pub(super) struct Loaded {
    pub(super) layout: Layout,
    pub(super) elements: Arc<Elements>,
    pub(super) contacted: Arc<Contacted>,
}

impl Loaded {
    /// Describes tables that have just been created.
    pub(super) fn new(layout: Layout, elements: Arc<Elements>) -> Self {
        Self { layout, elements, contacted: Arc::new(Contacted::new(std::time::Instant::now())) }
    }
}

#[derive(Debug)]
pub(super) struct Cleaner {
    pub(super) clients: Arc<Clients>,
    /// The tables that are in the kernel.
    pub(super) loaded: watch::Receiver<Option<Loaded>>,
    /// The newest tables, which may still be on their way into the kernel.
    pub(super) latest: watch::Receiver<Option<Loaded>>,
    pub(super) warnings: Warnings,
}

impl Cleaner {
    /// Carries out the requested cleanups, until the sender is dropped.
    pub(super) async fn run(self, mut requests: mpsc::UnboundedReceiver<Cleanup>) {
        let mut second_pass: Option<Cleanup> = None;
        let mut due = Instant::now();

        loop {
            tokio::select! {
                request = requests.recv() => {
                    let Some(first) = request else { return };
                    let cleanup = std::iter::from_fn(|| requests.try_recv().ok()).fold(first, Cleanup::max);
                    if cleanup > Cleanup::Later || second_pass.is_none() {
                        due = Instant::now() + SECOND_PASS;
                    }

                    second_pass = second_pass.max(Some(cleanup));
                    if cleanup > Cleanup::Later {
                        self.pass(cleanup).await;
                    }
                }
                () = sleep_until(due), if second_pass.is_some() => {
                    self.pass(second_pass.take().unwrap_or(Cleanup::Later)).await;
                }
            }
        }
    }

    async fn pass(&self, cleanup: Cleanup) {
        let Some(loaded) = self.loaded.borrow().clone() else { return };
        let resets = (cleanup == Cleanup::Reset).then(|| Arc::clone(&self.clients));
        let latest = self.latest.clone();
        let pass = spawn_blocking(move || delete_stale_flows(&loaded, &latest, resets.as_deref()));
        let Ok(result) = pass.await else { return };

        self.warnings.set(result.err().iter().map(warning).collect());
        sleep(PAUSE).await;
    }
}

fn warning(error: &io::Error) -> String {
    format!(
        "cannot clean up the conntrack table ({error}), so UDP clients may keep sending to stopped tasks: run \
         `modprobe nf_conntrack_netlink`"
    )
}

/// Makes the surviving end of a TCP connection to a dead node send a packet, which the rules answer with a reset.
fn reset_if_dead(entry: &Entry, elements: &Elements, clients: &Clients) {
    if let Some(Tuple { source, destination }) = surviving_end(entry, |address| elements.is_down(address)) {
        // If the probe is lost, the connection is reset as soon as it is used.
        let _ = clients.send(&segment::probe(destination, source), source.ip());
    }
}

/// Returns the addresses of the packets that the live end sends, if the other end is down.
fn surviving_end(entry: &Entry, is_down: impl Fn(IpAddr) -> bool) -> Option<Tuple> {
    match (is_down(entry.request.source.ip()), is_down(entry.reply.source.ip())) {
        (false, true) => Some(entry.request),
        (true, false) => Some(entry.reply),
        _ => None,
    }
}

/// Deletes the obsolete entries. With `resets`, the same pass resets the connections to nodes that are down.
pub(super) fn delete_stale_flows(
    loaded: &Loaded,
    latest: &watch::Receiver<Option<Loaded>>,
    resets: Option<&Clients>,
) -> io::Result<()> {
    // The tables can change during the pass, and an entry that newer rules have created must stay.
    let under_both =
        |is_wrong: &mut dyn FnMut(&Loaded) -> bool| is_wrong(loaded) && latest.borrow().as_ref().is_some_and(is_wrong);

    let mut own = None;
    let mut is_own = |address| own.get_or_insert_with(host_addresses).contains(&address);
    let selections: Vec<_> =
        resets.map(|_| Selection::Tcp).into_iter().chain([Selection::Udp, Selection::Connecting]).collect();

    let started = std::time::Instant::now();
    let mut destinations = BTreeSet::new();
    let result = conntrack::delete(&selections, |selection, entry| {
        let destination = entry.request.destination.ip();
        if loaded.layout.is_virtual(destination) {
            destinations.insert(destination);
        }

        match selection {
            Selection::Tcp => {
                if let Some(clients) = resets {
                    reset_if_dead(entry, &loaded.elements, clients);
                }
                false
            }
            Selection::Udp => under_both(&mut |rules| is_stale(entry, rules, &mut is_own)),
            // The retransmissions of a client that was sent to a task which has just died must be balanced again.
            Selection::Connecting => under_both(&mut |rules| has_wrong_task(entry, TCP, rules) == Some(true)),
        }
    });

    match result {
        Ok(()) => loaded.contacted.record_pass(started, destinations),
        Err(_) => loaded.contacted.record_failure(),
    }
    result
}

/// Returns whether the rules would no longer choose an entry's task, or `None` if the entry is not load balanced.
fn has_wrong_task(entry: &Entry, protocol: u8, Loaded { layout, elements, .. }: &Loaded) -> Option<bool> {
    let contacted = entry.request.destination;
    let server = entry.reply.source;
    if let Some(mut tasks) = elements.tasks_behind(contacted.ip()) {
        return Some(!tasks.any(|task| task == server.ip()));
    }

    // A translated entry belongs to a published port or to a removed service, unless it leads to the DNS server.
    let port = (protocol, contacted.port());
    let is_right = || {
        elements.is_ready_behind(port, server)
            && elements.allows(entry.request.source.ip(), port)
            && elements.is_on(contacted.ip(), port)
    };
    (server != contacted).then(|| layout.is_task(server.ip()) && !is_right())
}

/// Returns `true` if the current rules would not have created this UDP entry.
fn is_stale(entry: &Entry, loaded: &Loaded, mut is_own: impl FnMut(IpAddr) -> bool) -> bool {
    if let Some(is_wrong) = has_wrong_task(entry, UDP, loaded) {
        return is_wrong;
    }
    let Loaded { layout, elements, .. } = loaded;
    let client = entry.request.source.ip();

    // A task's outbound flow from the number of a published port also receives the datagrams for that port.
    let masqueraded = entry.reply.destination;
    if layout.is_task(client) && masqueraded.ip() != client {
        return !elements.may_send_from(client, masqueraded.port());
    }

    // An external client that began to send before the port was open would bypass the rules. The entry is reversed if
    // the daemon's proxy sent the first packet.
    [entry.request, entry.reply].iter().any(|Tuple { source, destination }| {
        elements.is_open(source.ip(), (UDP, destination.port()))
            && elements.is_on(destination.ip(), (UDP, destination.port()))
            && !layout.is_task(source.ip())
            && is_own(destination.ip())
            && !is_own(source.ip())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::load_balancer::tests::{block, elements, layout, services};

    fn entry(client: &str, contacted: &str, server: &str) -> Entry {
        let [client, contacted, server] = [client, contacted, server].map(|text| text.parse().unwrap());
        Entry {
            request: Tuple { source: client, destination: contacted },
            reply: Tuple { source: server, destination: client },
        }
    }

    #[test]
    fn only_flows_that_contradict_the_rules_are_stale() {
        let loaded = Loaded::new(layout(), Arc::new(elements(&[2, 3])));
        let is_own = |address| address == IpAddr::from([192, 0, 2, 1]);

        for (client, contacted, server, expected, case) in [
            ("10.64.0.9:1", "10.112.0.1:81", "10.64.0.2:81", false, "a ready task"),
            ("10.64.0.9:1", "10.112.0.1:81", "10.64.0.4:81", true, "a replaced task"),
            ("10.64.0.9:1", "10.112.0.1:81", "10.112.0.1:81", true, "sent before the service had tasks"),
            ("10.64.0.9:1", "10.112.0.7:81", "10.64.1.2:81", true, "a removed service"),
            ("10.64.0.9:1", "10.64.1.2:81", "10.64.1.2:81", false, "a task's own address"),
            ("10.64.0.9:1", "127.0.0.11:53", "10.64.0.1:53", false, "a DNS query"),
            ("198.51.100.7:1", "192.0.2.1:8080", "10.64.0.3:80", false, "a published port"),
            ("198.51.100.7:1", "192.0.2.1:8080", "10.64.0.3:81", true, "an old target port"),
            ("198.51.100.7:1", "192.0.2.1:8081", "10.64.0.3:80", true, "a port that is no longer published"),
            ("198.51.100.7:1", "192.0.2.1:8080", "192.0.2.1:8080", true, "sent before the port was open"),
            ("192.0.2.1:8080", "198.51.100.7:1", "198.51.100.7:1", true, "a late reply of the proxy"),
            ("192.0.2.2:1", "192.0.2.1:8080", "192.0.2.1:8080", false, "another node"),
            ("192.0.2.1:1", "198.51.100.7:8080", "198.51.100.7:8080", false, "the same port on another machine"),
            ("198.51.100.7:1", "192.0.2.1:9000", "172.17.0.2:80", false, "another program's translation"),
        ] {
            assert_eq!(is_stale(&entry(client, contacted, server), &loaded, is_own), expected, "{case}");
        }
    }

    #[test]
    fn flow_to_another_address_of_a_limited_port_is_stale() {
        let mut limited = services(&[2]);
        limited.ports.entry((UDP, 8080)).or_default().address = Some([192, 0, 2, 1].into());
        let loaded = Loaded::new(layout(), Arc::new(Elements::new(&limited, &block(0))));
        let is_own = |address| address != IpAddr::from([198, 51, 100, 7]);

        for (contacted, server, expected) in [
            ("192.0.2.1:8080", "10.64.0.2:80", false),
            ("203.0.113.1:8080", "10.64.0.2:80", true),
            // Another program has the port on this address.
            ("203.0.113.1:8080", "203.0.113.1:8080", false),
        ] {
            assert_eq!(is_stale(&entry("198.51.100.7:1", contacted, server), &loaded, is_own), expected, "{contacted}");
        }
    }

    #[test]
    fn outbound_flow_from_a_published_port_ends_with_its_task() {
        let loaded = Loaded::new(layout(), Arc::new(elements(&[2])));
        for (task, masqueraded, expected) in [
            ("10.64.0.2:8080", "192.0.2.1:8080", false),
            ("10.64.0.3:8080", "192.0.2.1:8080", true),
            ("10.64.0.3:8080", "192.0.2.1:40000", false),
        ] {
            let mut entry = entry(task, "198.51.100.7:1", "198.51.100.7:1");
            entry.reply.destination = masqueraded.parse().unwrap();
            assert_eq!(is_stale(&entry, &loaded, |_| false), expected, "{task} as {masqueraded}");
        }
    }

    #[test]
    fn flow_ends_when_its_client_is_no_longer_allowed() {
        let mut services = services(&[2]);
        services.ports.entry((UDP, 8080)).or_default().allowed = Some(vec!["198.51.100.7/32".parse().unwrap()]);
        let loaded = Loaded::new(layout(), Arc::new(Elements::new(&services, &block(0))));

        for (client, expected) in [("198.51.100.7:1", false), ("198.51.100.8:1", true)] {
            assert_eq!(is_stale(&entry(client, "192.0.2.1:8080", "10.64.0.2:80"), &loaded, |_| false), expected);
        }
    }

    #[test]
    fn the_live_end_of_a_connection_is_probed() {
        let elements = elements(&[2]);
        let end = |entry| surviving_end(entry, |address| elements.is_down(address));

        let outgoing = entry("10.64.0.9:1", "10.112.0.1:80", "10.64.9.2:80");
        let incoming = entry("10.64.9.2:1", "10.64.0.9:80", "10.64.0.9:80");
        let healthy = entry("10.64.0.9:1", "10.112.0.1:80", "10.64.1.2:80");
        assert_eq!(
            [end(&outgoing), end(&incoming), end(&healthy)],
            [Some(outgoing.request), Some(incoming.reply), None]
        );
    }
}
