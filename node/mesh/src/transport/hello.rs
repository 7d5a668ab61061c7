//! The hello message, which both sides send first after the TLS handshake.
//!
//! The encoding is a length byte followed by the version, the listen port and fields that later releases added. The
//! first release only sends and reads the version and the port.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use futures_rustls::TlsConnector;
use libp2p::tcp::tokio::TcpStream;
use rustls::ClientConfig;
use shoal_cluster::NodeId;
use tokio::time::timeout;

use crate::identity::{node_id_of, server_name};

/// The first release rejects other versions, so this never changes. New fields are appended instead.
const VERSION: u16 = 1;
/// Timeout for [`ask`], including the connection and TLS.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The sender's listen port.
    pub port: u16,
    /// The start time of the sender's process in microseconds since 1970, or 0 if its release does not send it.
    pub started_us: u64,
    /// Whether the sender is an inactive duplicate that only connects to announce itself.
    pub is_inactive: bool,
    /// The receiver's advertised address, as known to the sender.
    pub listed: Option<SocketAddr>,
    /// The receiver's address on this connection, as seen by the sender.
    pub seen: Option<SocketAddr>,
}

impl Hello {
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
        let first =
            Self { port: u16::from_be_bytes(*port), started_us: 0, is_inactive: false, listed: None, seen: None };

        let later = || {
            let (started_us, rest) = rest.split_first_chunk()?;
            let (inactive, rest) = rest.split_first()?;
            let (listed, rest) = rest.split_first_chunk()?;
            let listed = decode_address(listed);
            let seen = rest.first_chunk().and_then(decode_address);
            Some(Self {
                started_us: u64::from_be_bytes(*started_us),
                is_inactive: *inactive != 0,
                listed,
                seen,
                ..first
            })
        };
        Some(later().unwrap_or(first))
    }
}

fn decode_address(&[ip @ .., high, low]: &[u8; 18]) -> Option<SocketAddr> {
    let port = u16::from_be_bytes([high, low]);
    (port != 0).then(|| SocketAddr::new(IpAddr::from(ip).to_canonical(), port))
}

/// Exchanges hellos with the node at `address`, and returns its id and its hello.
pub async fn ask(client: Arc<ClientConfig>, address: SocketAddr, hello: Hello) -> Option<(NodeId, Hello)> {
    let asking = async {
        let socket = TcpStream(tokio::net::TcpStream::connect(address).await.ok()?);
        let mut stream = TlsConnector::from(client).connect(server_name(), socket).await.ok()?;
        hello.write(&mut stream).await.ok()?;
        let answer = Hello::read(&mut stream).await.ok()??;
        Some((stream.get_ref().1.peer_certificates().and_then(node_id_of)?, answer))
    };
    timeout(ASK_TIMEOUT, asking).await.ok()?
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use futures::io::Cursor;

    use super::*;

    #[test]
    fn hello_is_compatible_across_releases() {
        let listed = Some(SocketAddr::from(([192, 0, 2, 1], 7946)));
        let hello = Hello { port: 7946, started_us: 1 << 50, is_inactive: true, listed, seen: listed };
        let mut bytes = Cursor::new(Vec::new());
        block_on(hello.write(&mut bytes)).expect("writing to memory succeeds");
        let bytes = bytes.into_inner();
        assert_eq!(bytes[1..5], [0, 1, 0x1f, 0x0a], "version and port come first");

        let read = |bytes: &[u8]| block_on(Hello::read(&mut Cursor::new(bytes)));
        assert_eq!(read(&bytes).expect("whole"), Some(hello));

        let first = Hello { port: 7946, started_us: 0, is_inactive: false, listed: None, seen: None };
        assert_eq!(read(&[4, 0, 1, 0x1f, 0x0a]).expect("whole"), Some(first));
        assert_eq!(read(&[3, 0, 1, 0x1f]).expect("whole"), None);

        let without_seen = [&[31], &bytes[1..32]].concat();
        assert_eq!(read(&without_seen).expect("whole"), Some(Hello { seen: None, ..hello }));

        let later = [&[bytes[0] + 2], &bytes[1..], &[7, 7]].concat();
        assert_eq!(read(&later).expect("whole"), Some(hello), "a later release may append fields");

        for bytes in crate::corrupt::corrupted(&bytes) {
            let is_whole = bytes.first().is_some_and(|length| usize::from(*length) < bytes.len());
            assert_eq!(read(&bytes).is_ok(), is_whole, "{bytes:?}");
        }
    }
}
