//! Sends DNS queries over UDP from inside a demo host.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RData, RecordType};

use super::namespace::Namespace;

/// The address on which each node serves DNS to its host.
const SERVER: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 7953);
const TIMEOUT: Duration = Duration::from_secs(2);

/// The response to a DNS query.
#[derive(Clone, Debug)]
pub(super) struct Resolved {
    /// The addresses, sorted.
    pub(super) addresses: Vec<Ipv4Addr>,
    /// The response time.
    pub(super) elapsed: Duration,
}

/// Queries the node in a namespace for the IPv4 addresses of `name`.
pub(super) async fn resolve(namespace: &Namespace, name: &'static str) -> io::Result<Resolved> {
    let namespace = namespace.clone();
    tokio::task::spawn_blocking(move || namespace.run(move || send_query(name))?).await.map_err(io::Error::other)?
}

fn send_query(name: &str) -> io::Result<Resolved> {
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii(name).map_err(io::Error::other)?, RecordType::A));

    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.connect(SERVER)?;
    socket.set_read_timeout(Some(TIMEOUT))?;

    let started = Instant::now();
    socket.send(&query.to_vec().map_err(io::Error::other)?)?;
    let mut buffer = [0; 4096];
    let length = loop {
        match socket.recv(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted && started.elapsed() < TIMEOUT => {}
            received => break received?,
        }
    };
    let elapsed = started.elapsed();

    let response = Message::from_vec(&buffer[..length]).map_err(io::Error::other)?;
    let address = |data: &RData| if let RData::A(address) = data { Some(address.0) } else { None };
    let mut addresses: Vec<_> = response.answers.iter().filter_map(|record| address(&record.data)).collect();
    addresses.sort_unstable();
    Ok(Resolved { addresses, elapsed })
}
