//! Which published ports take packets of IPv6 as they are: those whose tasks listen on IPv6.
//!
//! Clients of the others are served by the daemon, which reaches tasks by IPv4. A port of TCP is found out by half a
//! handshake with each task, which its program does not see.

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

/// How long a task has to answer; the pause before it is asked again, which doubles, and the longest.
const ANSWER_MAX: Duration = Duration::from_secs(1);
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Tasks that are asked at once.
static ASKING: Semaphore = Semaphore::const_new(32);

/// Whether a task listens on IPv6, once it listens at all, and who finds out.
type Finding = (Arc<OnceLock<bool>>, AbortOnDropHandle<()>);

/// What is known of the ports of tasks.
#[derive(Debug, Default)]
pub struct Ipv6Listeners {
    asked: HashMap<(Addresses, u16), Finding>,
    open: BTreeSet<PublishedPort>,
    /// Is told of each finding.
    pub found: Arc<Notify>,
}

impl Ipv6Listeners {
    /// Returns those of the open ports; `names` are those of the fronts' services.
    pub fn follow(
        &mut self,
        views: &Views,
        names: &[String],
        virtual_services: &VirtualServices,
    ) -> BTreeSet<PublishedPort> {
        let (mut asked, before) = (std::mem::take(&mut self.asked), std::mem::take(&mut self.open));
        if virtual_services.open.is_empty() || !host::has_ipv6_besides(views.routes.own.node().v6) {
            return BTreeSet::new();
        }
        let said = views
            .services
            .iter()
            .filter_map(|one| Some((one.spec.name.folded(), ports::listens_on_ipv6(&one.spec.labels)?)));
        let said: HashMap<&str, bool> = said.collect();
        for (name, virtual_service) in names.iter().zip(&virtual_services.services) {
            for (port, target) in virtual_service.ports.iter().filter(|(port, _)| virtual_services.open.contains(port))
            {
                let found = virtual_service.tasks.iter().filter(|_| port.0 == packet::TCP).filter_map(|(_, task)| {
                    let key = (*task, *target);
                    let finding = || asked.remove(&key).unwrap_or_else(|| find(key, Arc::clone(&self.found)));
                    self.asked.entry(key).or_insert_with(finding).0.get().copied()
                });
                if said.get(name.as_str()).copied().or_else(|| found.min()).unwrap_or(before.contains(port)) {
                    self.open.insert(*port);
                }
            }
        }
        self.open.clone()
    }
}

fn find((task, port): (Addresses, u16), found: Arc<Notify>) -> Finding {
    let finding = Arc::new(OnceLock::new());
    let result = Arc::clone(&finding);
    let asking = tokio::spawn(async move {
        let (mut pause, mut has_v4) = (PAUSE_MIN, false);
        let listens = loop {
            match knock(task.v6.into(), port).await {
                Ok(()) => break true,
                Err(error) if has_v4 && error.kind() == io::ErrorKind::ConnectionRefused => break false,
                Err(_) => has_v4 = knock(task.v4.map_or(task.v6.into(), IpAddr::V4), port).await.is_ok(),
            }
            sleep(if has_v4 { pause.min(ANSWER_MAX) } else { pause }).await;
            pause = PAUSE_MAX.min(pause * 2);
        };
        result.get_or_init(|| listens);
        found.notify_one();
    });
    (finding, AbortOnDropHandle::new(asking))
}

/// Begins a connection, and breaks it off before the last step of the handshake is sent.
async fn knock(address: IpAddr, port: u16) -> io::Result<()> {
    let _turn = ASKING.acquire().await;
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    SockRef::from(&socket).set_tcp_quickack(false)?;
    SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
    timeout(ANSWER_MAX, socket.connect(SocketAddr::new(address, port))).await?.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_program_does_not_see_who_knocks() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        listener.set_nonblocking(true).expect("a socket");
        let address = listener.local_addr().expect("bound");
        for _ in 0..10 {
            knock(address.ip(), address.port()).await.expect("it listens");
        }
        assert!(listener.incoming().map_while(Result::ok).count() < 5, "only one that is held up for long is seen");
    }
}
