//! The embedded DNS server of shoal. It answers service names from a table and forwards all other queries.
//!
//! The table is filled from the [`Names`] of the current plan with [`DnsServer::set_names`], so this crate knows
//! nothing about replication. The table is updated name by name while queries are served, and a local answer never
//! waits for a forwarded query.

mod answer;
mod clients;
mod containers;
mod details;
mod filters;
mod forward;
mod handler;
mod lookup;
mod resolver;
mod scopes;
mod server;
mod short;
mod stats;
mod table;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use parking_lot::Mutex;
use shoal_cluster::plan::names::Names;
use shoal_sys::supervisor;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::AbortHandle;
use tokio_util::task::TaskTracker;

use crate::clients::Clients;
use crate::forward::Forwarder;
use crate::server::Shared;

pub use crate::clients::{InvalidNetwork, parse_network};
pub use crate::containers::{Container, Endpoint};
pub use crate::details::{Details, SHORT_ID_CHARS, ServiceDetails};
pub use crate::filters::Filters;
pub use crate::resolver::Resolver;
pub use crate::stats::Stats;

/// The size of the UDP socket buffers. With the kernel's default, half of a burst of 1,000 queries is lost.
const BUFFER_BYTES: usize = 1 << 20;
/// The TCP listen backlog.
const BACKLOG: i32 = 128;
/// When listening on port 0, the number of attempts to find a port that is free for both UDP and TCP.
const PORT_ATTEMPTS: usize = 16;

/// The resolvers for names outside the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Upstreams {
    /// The host's resolvers from `/etc/resolv.conf`. The file is read again every few seconds while queries arrive.
    #[default]
    System,
    /// A fixed list of resolvers, in order of preference.
    List(Vec<SocketAddr>),
}

/// The configuration of a [`DnsServer`].
#[derive(Clone, Debug)]
pub struct DnsConfig {
    /// The resolvers for external names. The server's own addresses are skipped. Default: the host's resolvers.
    pub upstreams: Upstreams,
    /// The file that lists the host's resolvers. Default: `/etc/resolv.conf`.
    pub resolv_conf: PathBuf,
    /// The timeout for each upstream, from 100 ms to 10 s. Default: 2 s, which is ample for a healthy resolver.
    pub forward_timeout: Duration,
    /// The maximum number of concurrent forwarded queries. Further queries get SERVFAIL. Default: 256.
    pub forwards_max: usize,
    /// The networks that may send queries, in addition to this host and the overlay. If the list is empty (the
    /// default), the networks that the host is attached to are allowed.
    pub allowed: Vec<IpNet>,
}

/// An error from starting a listener.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    /// The address cannot be bound. No new socket is left open.
    #[error(
        "the DNS server cannot listen on {address}: {source}; free the address or choose another with --dns-listen"
    )]
    Bind { address: SocketAddr, source: io::Error },
}

/// A DNS server with any number of listeners that share one name table. Dropping it closes the listeners.
pub struct DnsServer {
    shared: Arc<Shared>,
    listeners: Mutex<HashMap<SocketAddr, [AbortHandle; 2]>>,
    /// Tracks the UDP listeners, so that [`Self::finish`] can wait for their pending queries.
    reading: TaskTracker,
}

impl Default for DnsConfig {
    fn default() -> Self {
        Self {
            upstreams: Upstreams::System,
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            // The next resolver's answer must arrive before a task gives up, which it does after 2 s.
            forward_timeout: Duration::from_millis(1_500),
            forwards_max: 256,
            allowed: Vec::new(),
        }
    }
}

impl DnsServer {
    /// Creates a server without names or listeners.
    pub fn new(config: DnsConfig) -> Self {
        let timeout = config.forward_timeout.clamp(Duration::from_millis(100), Duration::from_secs(10));
        let forwarder = Forwarder::new(config.upstreams, config.resolv_conf, timeout);
        let shared = Arc::new(Shared::new(forwarder, config.forwards_max, Clients::new(config.allowed)));
        Self { shared, listeners: Mutex::default(), reading: TaskTracker::new() }
    }

    pub fn stats(&self) -> Stats {
        self.shared.counters.read()
    }

    /// Starts listening on `address` over UDP and TCP, in the network namespace of the calling thread.
    ///
    /// Returns the bound address, which has a port chosen by the kernel if the port was 0. Does nothing if the server
    /// already listens on the address. Must be called within a tokio runtime.
    pub async fn listen(&self, address: SocketAddr) -> Result<SocketAddr, DnsError> {
        if self.listeners.lock().contains_key(&address) {
            return Ok(address);
        }
        bind(address).and_then(|(udp, tcp)| self.serve(udp, tcp)).map_err(|source| DnsError::Bind { address, source })
    }

    fn serve(&self, udp: Socket, tcp: Socket) -> io::Result<SocketAddr> {
        let udp = UdpSocket::from_std(udp.into())?;
        let tcp = TcpListener::from_std(tcp.into())?;
        let bound = udp.local_addr()?;
        self.shared.own.lock().push(bound);

        let udp = supervisor::supervised("dns-udp", server::udp::serve(udp, self.shared.clone()));
        let udp = self.reading.spawn(udp).abort_handle();
        let tcp = supervisor::spawn("dns-tcp", server::tcp::serve(tcp, self.shared.clone())).abort_handle();
        self.listeners.lock().insert(bound, [udp, tcp]);
        tracing::debug!(address = %bound, "DNS server is listening");
        Ok(bound)
    }

    /// Listens on `addresses` using sockets inherited from a previous server, and answers the queries queued in them.
    ///
    /// Addresses without both a UDP and a TCP socket are skipped, and unused files are closed. Must be called within a
    /// tokio runtime.
    pub fn take_over(&self, addresses: &[SocketAddr], files: Vec<OwnedFd>) {
        let mut udp = HashMap::new();
        let mut tcp = HashMap::new();
        for socket in files.into_iter().map(Socket::from) {
            let sockets = match (socket.r#type(), socket.is_listener()) {
                (Ok(Type::DGRAM), _) => &mut udp,
                (_, Ok(true)) => &mut tcp,
                _ => continue,
            };
            if let Some(address) = socket.local_addr().ok().and_then(|address| address.as_socket()) {
                sockets.insert(address, socket);
            }
        }

        for address in addresses {
            let (Some(udp), Some(tcp)) = (udp.remove(address), tcp.remove(address)) else { continue };
            if let Err(error) = self.serve(udp, tcp) {
                tracing::warn!(%error, %address, "cannot reuse the sockets of the previous DNS server");
            }
        }
    }

    /// Stops reading queries and waits until the pending UDP queries are answered. Later queries stay queued in the
    /// sockets for the server that takes them over.
    pub async fn finish(&self) {
        self.shared.finishing.cancel();
        self.reading.close();
        self.reading.wait().await;
    }

    /// Stops listening on an address that [`Self::listen`] returned, and closes its connections. Does nothing if the
    /// server does not listen there.
    pub fn unlisten(&self, address: SocketAddr) {
        let listener = self.listeners.lock().remove(&address);
        for task in listener.into_iter().flatten() {
            task.abort();
        }
        self.shared.own.lock().retain(|own| *own != address);
    }

    /// Returns the listen addresses, sorted.
    pub fn listening(&self) -> Vec<SocketAddr> {
        let mut addresses: Vec<_> = self.listeners.lock().keys().copied().collect();
        addresses.sort_unstable();
        addresses
    }

    /// Registers the address of a task, so that the task can resolve the services that share a network with `service`.
    ///
    /// The task's queries for external names go to `resolvers`, or to the default upstreams if the list is empty.
    pub fn set_client(&self, address: IpAddr, service: &str, resolvers: &[IpAddr]) {
        self.shared.handler.table.scopes.set_client(address, Some(service));
        self.shared.forwarder.set_client(address, resolvers);
    }

    /// Returns the registered tasks as the arguments that were passed to [`Self::set_client`].
    pub fn clients(&self) -> Vec<(IpAddr, String, Vec<IpAddr>)> {
        let services = self.shared.handler.table.scopes.clients();
        services.into_iter().map(|(ip, service)| (ip, service, self.shared.forwarder.resolvers_of(ip))).collect()
    }

    /// Unregisters the task with this address.
    pub fn forget_client(&self, address: IpAddr) {
        self.shared.handler.table.scopes.set_client(address, None);
        self.shared.forwarder.set_client(address, &[]);
    }

    /// Replaces the standalone containers of this node. The change applies to the next query.
    pub fn set_containers(&self, here: Vec<Container>) {
        let table = &self.shared.handler.table;
        let mut containers = table.containers.write();
        let previous = std::mem::replace(&mut containers.here, here);
        containers.reindex();

        for address in previous.iter().flat_map(|container| &container.addresses) {
            if containers.client(*address).is_none() && table.scopes.forget_container(*address) {
                self.shared.forwarder.set_client(*address, &[]);
            }
        }
        for container in &containers.here {
            for address in &container.addresses {
                let networks = container.cluster_endpoints.iter().map(|endpoint| endpoint.network.clone());
                table.scopes.set_container(*address, networks.collect());
                self.shared.forwarder.set_client(*address, &container.resolvers);
            }
        }
    }

    /// Replaces the standalone containers that other nodes have attached to cluster networks.
    pub fn set_remote_containers(&self, elsewhere: Vec<Endpoint>) {
        let mut containers = self.shared.handler.table.containers.write();
        if containers.elsewhere != elsewhere {
            containers.elsewhere = elsewhere;
            containers.reindex();
        }
    }

    /// Returns the last arguments of [`Self::set_containers`] and [`Self::set_remote_containers`].
    pub fn containers(&self) -> (Vec<Container>, Vec<Endpoint>) {
        let containers = self.shared.handler.table.containers.read();
        (containers.here.clone(), containers.elsewhere.clone())
    }

    /// Replaces the service names. The change applies to the next query.
    pub fn set_names(&self, names: &Names) {
        self.shared.handler.table.replace(names);
    }

    /// Replaces the service details. The change applies to the next query.
    pub fn set_details(&self, details: Details) {
        // Free the old details after the lock is released, so that queries do not wait for that.
        let _old = std::mem::replace(&mut *self.shared.handler.table.details.write(), details);
    }

    /// Removes the details of the `outdated` services and adds the `current` details, in one step.
    pub fn update_details(&self, outdated: &[&str], current: HashMap<String, ServiceDetails>) {
        // Free the old indexes after the lock is released, so that queries do not wait for that.
        let _old = self.shared.handler.table.details.write().update(outdated, current);
    }

    /// Returns the details that are in effect for the service with this lowercase name.
    pub fn details_of(&self, service: &str) -> Option<ServiceDetails> {
        self.shared.handler.table.details.read().services.get(service).cloned()
    }

    /// Returns `true` if a client has resolved tasks of the service with this lowercase name within the last `period`.
    /// Answers with the virtual address do not count.
    pub fn has_revealed_tasks(&self, service: &str, period: Duration) -> bool {
        self.shared.handler.table.has_revealed_tasks(service, period)
    }

    /// Replaces the filters. The change applies to the next query.
    pub fn set_filters(&self, filters: Filters) {
        self.shared.handler.table.scopes.set_filters(filters);
    }

    /// Returns the filters that are in effect.
    pub fn filters(&self) -> Arc<Filters> {
        self.shared.handler.table.scopes.filters()
    }

    /// Makes the next forwarded query read the host's resolvers again.
    pub fn reload(&self) {
        self.shared.forwarder.reload();
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        for address in self.listening() {
            self.unlisten(address);
        }
    }
}

/// Binds a UDP socket and a TCP socket to the same port.
fn bind(address: SocketAddr) -> io::Result<(Socket, Socket)> {
    let mut attempts = if address.port() == 0 { PORT_ATTEMPTS } else { 1 };
    loop {
        let udp = socket(address, Type::DGRAM, Protocol::UDP)?;
        udp.set_recv_buffer_size(BUFFER_BYTES)?;
        udp.set_send_buffer_size(BUFFER_BYTES)?;
        udp.bind(&address.into())?;
        let bound = udp.local_addr()?;

        let tcp = socket(address, Type::STREAM, Protocol::TCP)?;
        tcp.set_reuse_address(true)?;

        attempts -= 1;
        match tcp.bind(&bound).and_then(|()| tcp.listen(BACKLOG)) {
            Ok(()) => return Ok((udp, tcp)),
            Err(_) if attempts > 0 => {}
            Err(error) => return Err(error),
        }
    }
}

fn socket(address: SocketAddr, kind: Type, protocol: Protocol) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, Some(protocol))?;
    socket.set_nonblocking(true)?;
    // This lets a service publish port 53 on the addresses that this server does not listen on.
    socket.set_reuse_port(address.port() == 53 && !address.ip().is_unspecified())?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    Ok(socket)
}
