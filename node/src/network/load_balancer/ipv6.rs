//! Finds the published ports whose tasks listen on IPv6, so that the kernel can forward IPv6 clients directly.
//!
//! For all other ports, the daemon proxies IPv6 clients to the tasks over IPv4. TCP ports are probed with an
//! incomplete handshake, which the task's program does not see.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use shoal_cluster::Views;
use shoal_cluster::address::Addresses;
use shoal_overlay::{PublishedPort, VirtualServices, packet};
use socket2::SockRef;
use tokio::net::TcpSocket;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::network::ports;
use crate::sys::host;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between two probes of a task starts at the minimum and doubles up to the maximum.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Limits the number of concurrent probes.
static PROBES: Semaphore = Semaphore::const_new(32);

/// A background probe of one port of a task.
#[derive(Debug)]
struct Probe {
    /// Whether the task listens on IPv6. Unset until the task listens at all.
    listens: Arc<OnceLock<bool>>,
    _task: AbortOnDropHandle<()>,
}

/// Tracks which task ports listen on IPv6.
#[derive(Debug, Default)]
pub struct Ipv6Listeners {
    probes: HashMap<(Addresses, u16), Probe>,
    open: BTreeSet<PublishedPort>,
    /// Notified whenever a probe has a result.
    pub found: Arc<Notify>,
}

impl Ipv6Listeners {
    /// Returns the open ports whose tasks listen on IPv6. `names` contains the name of each virtual service, in order.
    pub fn follow(
        &mut self,
        views: &Views,
        names: &[String],
        virtual_services: &VirtualServices,
    ) -> BTreeSet<PublishedPort> {
        let mut old_probes = std::mem::take(&mut self.probes);
        let was_open = std::mem::take(&mut self.open);
        if virtual_services.open.is_empty() || !host::has_ipv6_besides(views.routes.own.node().v6) {
            return BTreeSet::new();
        }

        let labelled = views
            .services
            .iter()
            .filter_map(|service| Some((service.spec.name.folded(), ports::listens_on_ipv6(&service.spec.labels)?)));
        let labelled: HashMap<&str, bool> = labelled.collect();

        for (name, service) in names.iter().zip(&virtual_services.services) {
            for (port, target) in service.ports.iter().filter(|(port, _)| virtual_services.open.contains(port)) {
                // This iterator is lazy, so the tasks of a service with the label are not probed.
                let results = service.tasks.iter().filter(|_| port.0 == packet::TCP).filter_map(|(_, task)| {
                    let key = (*task, *target);
                    let probe = || {
                        old_probes.remove(&key).unwrap_or_else(|| start_probe(*task, *target, Arc::clone(&self.found)))
                    };
                    self.probes.entry(key).or_insert_with(probe).listens.get().copied()
                });
                let all_listen = labelled.get(name.as_str()).copied().or_else(|| results.min());
                if all_listen.unwrap_or(was_open.contains(port)) {
                    self.open.insert(*port);
                }
            }
        }
        self.open.clone()
    }
}

fn start_probe(task: Addresses, port: u16, found: Arc<Notify>) -> Probe {
    let listens = Arc::new(OnceLock::new());
    let result = Arc::clone(&listens);

    let probing = tokio::spawn(async move {
        let mut pause = PAUSE_MIN;
        let mut has_v4 = false;
        let listens = loop {
            match half_connect(task.v6.into(), port).await {
                Ok(()) => break true,
                Err(error) if has_v4 && error.kind() == io::ErrorKind::ConnectionRefused => break false,
                Err(_) => has_v4 = half_connect(task.v4.map_or(task.v6.into(), IpAddr::V4), port).await.is_ok(),
            }
            sleep(if has_v4 { pause.min(PROBE_TIMEOUT) } else { pause }).await;
            pause = PAUSE_MAX.min(pause * 2);
        };

        result.get_or_init(|| listens);
        found.notify_one();
    });
    Probe { listens, _task: AbortOnDropHandle::new(probing) }
}

/// Starts a TCP connection and resets it before the final ACK of the handshake is sent.
async fn half_connect(address: IpAddr, port: u16) -> io::Result<()> {
    let _permit = PROBES.acquire().await;
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    SockRef::from(&socket).set_tcp_quickack(false)?;
    SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
    timeout(PROBE_TIMEOUT, socket.connect(SocketAddr::new(address, port))).await?.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn probe_is_invisible_to_the_listener() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind succeeds");
        listener.set_nonblocking(true).expect("a socket");
        let address = listener.local_addr().expect("bound");

        for _ in 0..10 {
            half_connect(address.ip(), address.port()).await.expect("the port is open");
        }
        assert!(listener.incoming().map_while(Result::ok).count() < 5, "only a delayed probe may be accepted");
    }
}
