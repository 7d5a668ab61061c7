//! The hello message, which both sides send first after the TLS handshake. The side that has dialled begins.
//!
//! The encoding is a length byte followed by the version and the fields in their order. A release may append fields.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use futures_rustls::TlsConnector;
use libp2p::tcp::tokio::TcpStream;
use rustls::ClientConfig;
use shoal_cluster::NodeId;
use shoal_cluster::wire::extension::FORMAT;
use tokio::time::timeout;

use crate::identity::{node_id_of, server_name};

/// This never changes. New fields are appended instead.
const VERSION: u16 = 1;
/// The timeout for [`ask`] that suffices to find a duplicate of this node.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The sender's listen port.
    pub port: u16,
    /// The start time of the sender's process in microseconds since 1970.
    pub started_us: u64,
    /// Whether the sender is an inactive duplicate that only connects to announce itself.
    pub is_inactive: bool,
    /// The receiver's advertised address, as known to the sender.
    pub listed: Option<SocketAddr>,
    /// The receiver's address on this connection, as seen by the sender.
    pub seen: Option<SocketAddr>,
    /// The newest format that the sender reads. Releases up to 0.5.0 do not send it.
    pub format: Option<u16>,
}

/// The response to [`ask`].
#[derive(Clone, Copy, Debug)]
pub struct Answer {
    pub node: NodeId,
    /// `None` if the hello is too short, because the node's release is older than the previous release.
    pub hello: Option<Hello>,
}

impl Hello {
    /// Returns a hello of this release, without addresses.
    pub fn new(port: u16, started_us: u64) -> Self {
        Self { port, started_us, is_inactive: false, listed: None, seen: None, format: Some(FORMAT) }
    }

    pub(super) async fn write(self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut body = [VERSION, self.port].map(u16::to_be_bytes).concat();
        body.extend(self.started_us.to_be_bytes());
        body.push(self.is_inactive.into());
        for address in [self.listed, self.seen] {
            let address = address.unwrap_or((Ipv6Addr::UNSPECIFIED, 0).into());
            let ip = match address.ip() {
                IpAddr::V4(v4) => v4.to_ipv6_mapped(),
                IpAddr::V6(v6) => v6,
            };
            body.extend(ip.octets());
            body.extend(address.port().to_be_bytes());
        }
        body.extend(self.format.into_iter().flat_map(u16::to_be_bytes));

        stream.write_all(&[&[body.len() as u8], body.as_slice()].concat()).await?;
        stream.flush().await
    }

    /// Reads a hello. Returns `None` if it is too short.
    pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Self>> {
        let mut length = [0];
        stream.read_exact(&mut length).await?;
        let mut body = vec![0; usize::from(length[0])];
        stream.read_exact(&mut body).await?;
        Ok(Self::decode(&body))
    }

    fn decode(body: &[u8]) -> Option<Self> {
        let (_, rest) = body.split_first_chunk::<2>()?;
        let (port, rest) = rest.split_first_chunk()?;
        let (started_us, rest) = rest.split_first_chunk()?;
        let (inactive, rest) = rest.split_first()?;
        let (listed, rest) = rest.split_first_chunk()?;
        let (seen, rest) = rest.split_first_chunk()?;

        Some(Self {
            port: u16::from_be_bytes(*port),
            started_us: u64::from_be_bytes(*started_us),
            is_inactive: *inactive != 0,
            listed: decode_address(listed),
            seen: decode_address(seen),
            format: rest.first_chunk().copied().map(u16::from_be_bytes),
        })
    }
}

fn decode_address(&[ip @ .., high, low]: &[u8; 18]) -> Option<SocketAddr> {
    let port = u16::from_be_bytes([high, low]);
    (port != 0).then(|| SocketAddr::new(IpAddr::from(ip).to_canonical(), port))
}

/// Exchanges hellos with the node at `address`. `limit` includes the connection and TLS.
pub async fn ask(client: Arc<ClientConfig>, address: SocketAddr, hello: Hello, limit: Duration) -> Option<Answer> {
    let asking = async {
        let socket = TcpStream(tokio::net::TcpStream::connect(address).await.ok()?);
        let mut stream = TlsConnector::from(client).connect(server_name(), socket).await.ok()?;
        hello.write(&mut stream).await.ok()?;
        let hello = Hello::read(&mut stream).await.ok()?;
        Some(Answer { node: stream.get_ref().1.peer_certificates().and_then(node_id_of)?, hello })
    };
    timeout(limit, asking).await.ok()?
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use futures::io::Cursor;

    use super::*;

    #[test]
    fn hello_is_compatible_across_releases() {
        let listed = Some(SocketAddr::from(([192, 0, 2, 1], 7946)));
        let hello = Hello { is_inactive: true, listed, seen: listed, ..Hello::new(7946, 1 << 50) };
        let mut bytes = Cursor::new(Vec::new());
        block_on(hello.write(&mut bytes)).expect("writing to memory succeeds");
        let bytes = bytes.into_inner();
        assert_eq!(bytes[1..5], [0, 1, 0x1f, 0x0a], "version and port come first");

        let read = |bytes: &[u8]| block_on(Hello::read(&mut Cursor::new(bytes)));
        assert_eq!(read(&bytes).expect("whole"), Some(hello));

        let previous = [&[49], &bytes[1..50]].concat();
        assert_eq!(read(&previous).expect("whole"), Some(Hello { format: None, ..hello }));
        assert_eq!(read(&[4, 0, 1, 0x1f, 0x0a]).expect("whole"), None);

        let later = [&[bytes[0] + 2], &bytes[1..], &[7, 7]].concat();
        assert_eq!(read(&later).expect("whole"), Some(hello), "a later release may append fields");

        for bytes in crate::corrupt::corrupted(&bytes) {
            let is_whole = bytes.first().is_some_and(|length| usize::from(*length) < bytes.len());
            assert_eq!(read(&bytes).is_ok(), is_whole, "{bytes:?}");
        }
    }
}
