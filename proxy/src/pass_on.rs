//! Passes connections from a node without private keys on to a node that terminates TLS.
//!
//! The connection starts with a header of the PROXY protocol, version 2, which carries the client's address. The other
//! proxy accepts the connection with one byte. Without that byte, the next node is tried: the port may belong to
//! another program, or the node may have no keys either. Nodes of different releases use this protocol, so it must not
//! change.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::backend::{Backend, tune};
use crate::proxy_protocol::{self, header};
use crate::server::Shared;

/// The ASCII character ACK, with which neither a TLS record nor an HTTP response starts.
const ACCEPTED: u8 = 0x06;
const PAUSE: Duration = Duration::from_millis(20);

/// Copies a connection to the same port of another node until both sides have closed it.
pub(crate) async fn run(shared: &Shared, mut client: TcpStream) -> io::Result<()> {
    let local = client.local_addr()?;
    let (backend, mut node) = connect(shared, local.port(), &header(client.peer_addr()?, local)).await?;

    // The other node enforces the timeouts, so the connection must not outlive that node's side.
    let (mut from_client, mut to_client) = client.split();
    let (mut from_node, mut to_node) = node.split();
    let upload = async {
        tokio::io::copy(&mut from_client, &mut to_node).await?;
        to_node.shutdown().await?;
        std::future::pending().await
    };
    tokio::select! {
        failed = upload => failed,
        copied = backend.until_aborted(tokio::io::copy(&mut from_node, &mut to_client)) => copied.transpose().map(drop),
    }
}

async fn connect(shared: &Shared, port: u16, header: &[u8]) -> io::Result<(Arc<Backend>, TcpStream)> {
    let deadline = Instant::now() + shared.limits.wait_for_task;
    let mut failure = "no node with private keys is up".to_owned();
    while Instant::now() < deadline {
        let nodes = shared.routing.read().pass_on_to.clone().unwrap_or_default();
        let now = Instant::now();
        if let Some(node) = shared.next_node.next(&nodes).min_by_key(|node| node.recent_failure(now)) {
            let address = SocketAddr::new(node.address.ip(), port);
            match timeout(shared.limits.connect, offer(address, header)).await.map_err(io::Error::from).flatten() {
                Ok(stream) => return Ok((Arc::clone(node), stream)),
                Err(error) => failure = format!("{address}: {error}"),
            }
            node.record_failure();
        }
        sleep(PAUSE).await;
    }
    shared.log.failure(&format!("cannot pass a connection on to another node: {failure}"));
    Err(io::ErrorKind::TimedOut.into())
}

async fn offer(node: SocketAddr, header: &[u8]) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(node).await?;
    tune(&stream)?;
    stream.write_all(header).await?;
    if stream.read_u8().await? == ACCEPTED { Ok(stream) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// Accepts a connection that another node passes on, and returns the client's address. Returns `None` for any other
/// connection.
pub(crate) async fn accept(shared: &Shared, stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    // The firewall lets only packets from the overlay reach the node's own address, so the source cannot be forged.
    let is_from_node = {
        let routing = shared.routing.read();
        routing.passing_nodes.contains(&stream.peer_addr()?.ip().to_canonical())
            && routing.own_address == Some(stream.local_addr()?.ip().to_canonical())
    };
    if !is_from_node {
        return Ok(None);
    }

    let Some(source) = proxy_protocol::read(stream).await? else { return Ok(None) };
    if shared.routing.read().pass_on_to.is_some() {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }

    stream.write_u8(ACCEPTED).await?;
    Ok(Some(source))
}
