//! Observes the ports and address families on which this node's tasks listen.
//!
//! The driver reports each change to all nodes. See `docs/internals/network.md#address-families`.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use shoal_cluster::address::Addresses;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::network::Protocol;
use shoal_cluster::reports::listening::{Families, Listener, Listeners};
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::{TaskId, TaskOrder};
use shoal_containers::ContainerState;
use shoal_sys::sockets::{BoundSocket, SocketTable};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::symptoms::TaskSymptoms;
use super::{Executor, settings};
use crate::network::names::EPHEMERAL_PORTS;

/// The pause between two scans is the time since the first scan divided by this, within the limits below.
const PAUSE_DIVISOR: u32 = 8;
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long a UDP socket on an ephemeral port must exist before it is reported. Most such sockets belong to clients.
const EPHEMERAL_AGE_MIN: Duration = Duration::from_secs(1);

/// Keeps the listeners of one task up to date. Dropping it withdraws them.
pub(super) struct Observer {
    task: TaskId,
    addresses: Addresses,
    /// `None` if the sockets cannot be listed. The task then has no entry, which means that nothing is known.
    table: Option<SocketTable>,
    /// The TCP ports to which the service sends clients, or else the ports that the task's image exposes.
    exposed: BTreeSet<u16>,
    symptoms: TaskSymptoms,
    started: Instant,
    history: parking_lot::Mutex<History>,
    listening: watch::Sender<BTreeMap<TaskId, Listeners>>,
}

impl Observer {
    /// Scans a task for the first time. Call this before reporting the task as running, so that no node sees a running
    /// task without its listeners.
    pub(super) async fn start(executor: &Executor, order: &TaskOrder) -> Self {
        let table = match executor.runtime.status(&order.id.to_string()).map(|status| status.state) {
            // The sockets in the host's namespace are not the task's.
            Some(_) if order.spec.container.host_network => None,
            Some(ContainerState::Running { pid }) => open_table(&order.id, pid).await,
            Some(ContainerState::Created { .. } | ContainerState::Exited(_)) | None => None,
        };

        let observer = Self {
            task: order.id,
            addresses: order.addresses,
            table,
            exposed: exposed_ports(executor, order),
            symptoms: executor.symptoms(),
            started: Instant::now(),
            history: parking_lot::Mutex::default(),
            listening: executor.listening.clone(),
        };
        if let Err(error) = observer.scan() {
            tracing::warn!(
                task = %order.id,
                %error,
                "cannot list the sockets of a task, so its name resolves to both IPv4 and IPv6: load the kernel \
                 modules tcp_diag and udp_diag"
            );
        }
        observer
    }

    /// Scans the task often while it is young, and rarely later.
    pub(super) async fn watch(&self) -> Infallible {
        loop {
            sleep((self.started.elapsed() / PAUSE_DIVISOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
            self.refresh();
        }
    }

    /// Scans the task now. If that fails, the last result stays in effect.
    pub(super) fn refresh(&self) {
        if let Err(error) = self.scan() {
            tracing::trace!(task = %self.task, %error, "cannot list the sockets of a task");
        }
    }

    fn scan(&self) -> io::Result<()> {
        let Some(table) = &self.table else { return Ok(()) };
        let sockets = table.bound()?;
        let on_loopback = sockets.iter().filter(|socket| is_local_server(socket)).map(|socket| socket.port).collect();
        let found = sockets.into_iter().map(|socket| listener(socket, self.addresses)).collect();
        let listeners = self.history.lock().add(&found, self.started.elapsed());

        match unreachable_port(&self.exposed, &on_loopback, &listeners) {
            Some(port) => self.symptoms.report(Symptom::LoopbackOnly(self.task), port.to_string()),
            None => self.symptoms.withdraw(&Symptom::LoopbackOnly(self.task)),
        }

        self.listening.send_if_modified(|all| all.insert(self.task, listeners.clone()) != Some(listeners));
        Ok(())
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        self.symptoms.withdraw(&Symptom::LoopbackOnly(self.task));
        self.listening.send_if_modified(|all| all.remove(&self.task).is_some());
    }
}

async fn open_table(task: &TaskId, pid: i32) -> Option<SocketTable> {
    // This normally fails only if the task has already exited.
    let opened = SocketTable::of_process(pid).await;
    opened.inspect_err(|error| tracing::debug!(%task, %error, "cannot open the socket table of a task")).ok()
}

fn exposed_ports(executor: &Executor, order: &TaskOrder) -> BTreeSet<u16> {
    let views = executor.views.borrow().clone();
    let for_clients = views.service(&order.service).into_iter().flat_map(Service::client_ports);
    let ports: BTreeSet<u16> =
        for_clients.filter(|(protocol, _)| *protocol == Protocol::Tcp).map(|(_, port)| port).collect();
    if !ports.is_empty() {
        return ports;
    }

    let spec = executor.runtime.spec(&order.id.to_string()).ok();
    let Some(settings) = spec.and_then(|spec| settings::stored(&spec)) else { return BTreeSet::new() };

    let exposed = settings.config.exposed_ports.keys();
    exposed.filter_map(|port| port.trim_suffix("/tcp").parse().ok()).collect()
}

fn is_local_server(socket: &BoundSocket) -> bool {
    // Other loopback addresses do not count, because the DNS server at 127.0.0.11 belongs to the node.
    let address = socket.address.to_canonical();
    socket.protocol == Protocol::Tcp && (address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST)
}

/// Returns an exposed port on which a server listens only at a loopback address, if clients cannot reach the server.
///
/// Some images also expose an administration port that is meant to be local, such as Caddy's port 2019. One such port
/// among several is therefore harmless while another port is reachable.
fn unreachable_port(exposed: &BTreeSet<u16>, on_loopback: &BTreeSet<u16>, listeners: &Listeners) -> Option<u16> {
    let is_reachable = |port: u16| listeners.families(Protocol::Tcp, port) != Families::NONE;
    let local: Vec<u16> = exposed.intersection(on_loopback).copied().filter(|port| !is_reachable(*port)).collect();

    let has_other_port = listeners.iter().any(|listener| listener.protocol == Protocol::Tcp);
    if has_other_port && local.len() < exposed.len() { None } else { local.first().copied() }
}

/// Returns the families on which a socket accepts clients that connect to the task's addresses.
fn listener(socket: BoundSocket, task: Addresses) -> Listener {
    let families = match socket.address.to_canonical() {
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) if !socket.is_v6_only => Families::BOTH,
        IpAddr::V6(address) if address.is_unspecified() || address == task.v6 => Families::V6,
        IpAddr::V4(address) if address == Ipv4Addr::UNSPECIFIED || Some(address) == task.v4 => Families::V4,
        IpAddr::V4(_) | IpAddr::V6(_) => Families::NONE,
    };
    Listener { protocol: socket.protocol, port: socket.port, families }
}

/// Smooths the scans of one task, so that short-lived changes are not sent to the whole cluster.
#[derive(Debug, Default)]
struct History {
    /// The time at which each ephemeral UDP port of the last scan was first seen.
    ephemeral_since: BTreeMap<u16, Duration>,
    /// The listeners of the last scan. They are kept for one more scan, because a server may reopen them on a reload.
    previous: Vec<Listener>,
}

impl History {
    /// Adds the result of a scan and returns the listeners to report.
    fn add(&mut self, found: &Listeners, now: Duration) -> Listeners {
        let known = std::mem::take(&mut self.ephemeral_since);
        let mut current = Vec::new();
        for listener in found.iter() {
            if listener.protocol == Protocol::Udp && EPHEMERAL_PORTS.contains(&listener.port) {
                let since = known.get(&listener.port).copied().unwrap_or(now);
                self.ephemeral_since.insert(listener.port, since);
                if now - since < EPHEMERAL_AGE_MIN {
                    continue;
                }
            }
            current.push(listener);
        }

        let previous = std::mem::replace(&mut self.previous, current);
        previous.into_iter().chain(self.previous.iter().copied()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bind_address_decides_the_families() {
        let task = Addresses { v4: Some([10, 64, 0, 2].into()), v6: "fd00::2".parse().unwrap() };
        for (address, is_v6_only, families) in [
            ("0.0.0.0", false, Families::V4),
            ("10.64.0.2", false, Families::V4),
            ("::ffff:10.64.0.2", false, Families::V4),
            ("::ffff:0.0.0.0", false, Families::V4),
            ("::", false, Families::BOTH),
            ("::", true, Families::V6),
            ("fd00::2", false, Families::V6),
            ("127.0.0.1", false, Families::NONE),
            ("::ffff:127.0.0.1", false, Families::NONE),
            ("::1", true, Families::NONE),
            ("224.0.0.251", false, Families::NONE),
        ] {
            let socket =
                BoundSocket { protocol: Protocol::Tcp, address: address.parse().unwrap(), port: 80, is_v6_only };
            assert_eq!(listener(socket, task).families, families, "{address}");
        }
    }

    #[test]
    fn exposed_port_on_loopback_is_reported_unless_it_is_an_extra() {
        let check = |exposed: &[u16], on_loopback: &[u16], reachable: &[u16]| {
            let tcp = |port: &u16| Listener { protocol: Protocol::Tcp, port: *port, families: Families::V4 };
            let [exposed, on_loopback] = [exposed, on_loopback].map(|ports| ports.iter().copied().collect());
            unreachable_port(&exposed, &on_loopback, &reachable.iter().map(tcp).collect())
        };

        assert_eq!(check(&[80, 443], &[80], &[]), Some(80));
        assert_eq!(check(&[3000], &[3000], &[9100]), Some(3000), "only the metrics are reachable");
        assert_eq!(check(&[80, 2019], &[2019], &[8080]), None);
        assert_eq!(check(&[80], &[80], &[80]), None, "it listens at both addresses");
        assert_eq!(check(&[80], &[5005], &[]), None, "a worker uses the image of a server");
    }

    #[test]
    fn short_lived_changes_are_not_reported() {
        let mut history = History::default();
        let mut scan = |ports: &[u16], now_ms| {
            let udp = |port: &u16| Listener { protocol: Protocol::Udp, port: *port, families: Families::V4 };
            let reported = history.add(&ports.iter().map(udp).collect(), Duration::from_millis(now_ms));
            reported.iter().map(|listener| listener.port).collect::<Vec<_>>()
        };

        assert_eq!(scan(&[53, 40_000, 51_820], 0), [53]);
        assert_eq!(scan(&[40_001, 51_820], 500), [53], "one scan without the port may be a reload");
        assert_eq!(scan(&[53, 40_000, 51_820], 1_000), [53, 51_820]);
        assert_eq!(scan(&[], 2_000), [53, 51_820]);
        assert_eq!(scan(&[], 3_000), [0; 0]);
    }
}
