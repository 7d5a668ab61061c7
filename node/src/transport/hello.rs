//! The hello: the first bytes inside TLS, in both directions.
//!
//! A length and so many bytes: version, port, and what came later. The first release sends and reads the first two.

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

/// The first release insists on it, so it stays: a hello may become longer, never shorter.
const VERSION: u16 = 1;
/// How long a machine may take to say who it is.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// What each side says first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The port on which it listens.
    pub port: u16,
    /// When its process began, in microseconds since 1970; 0 if it is of a release that does not say so.
    pub born_us: u64,
    /// Whether its identity runs elsewhere, and it only says so.
    pub stands_aside: bool,
    /// Where the receiver listens, as far as the sender knows.
    pub listed: Option<SocketAddr>,
}

impl Hello {
    /// Sends it.
    pub(super) async fn write(self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let listed = self.listed.unwrap_or((Ipv6Addr::UNSPECIFIED, 0).into());
        let ip = match listed.ip() {
            IpAddr::V4(v4) => v4.to_ipv6_mapped(),
            IpAddr::V6(v6) => v6,
        };
        let mut body = [VERSION, self.port].map(u16::to_be_bytes).concat();
        body.extend(self.born_us.to_be_bytes());
        body.push(self.stands_aside.into());
        body.extend(ip.octets());
        body.extend(listed.port().to_be_bytes());
        stream.write_all(&[&[body.len() as u8], body.as_slice()].concat()).await?;
        stream.flush().await
    }

    /// Reads one; nothing if it is too short.
    pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Self>> {
        let mut length = [0];
        stream.read_exact(&mut length).await?;
        let mut body = vec![0; usize::from(length[0])];
        stream.read_exact(&mut body).await?;
        Ok(Self::of(&body))
    }

    fn of(body: &[u8]) -> Option<Self> {
        let (_, rest) = body.split_first_chunk::<2>()?;
        let (port, rest) = rest.split_first_chunk()?;
        let first = Self { port: u16::from_be_bytes(*port), born_us: 0, stands_aside: false, listed: None };
        let later = || {
            let (born_us, rest) = rest.split_first_chunk()?;
            let (aside, rest) = rest.split_first()?;
            let (ip, rest) = rest.split_first_chunk::<16>()?;
            let (port, _) = rest.split_first_chunk()?;
            let listed = SocketAddr::new(IpAddr::from(*ip).to_canonical(), u16::from_be_bytes(*port));
            let listed = Some(listed).filter(|address| address.port() != 0);
            Some(Self { born_us: u64::from_be_bytes(*born_us), stands_aside: *aside != 0, listed, ..first })
        };
        Some(later().unwrap_or(first))
    }
}

/// Says hello to whoever listens at an address. Returns who that is, and what it says.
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
    fn hellos_of_all_releases_are_read_and_the_first_reads_ours() {
        let listed = Some(SocketAddr::from(([192, 0, 2, 1], 7946)));
        let hello = Hello { port: 7946, born_us: 1 << 50, stands_aside: true, listed };
        let mut bytes = Cursor::new(Vec::new());
        block_on(hello.write(&mut bytes)).expect("memory takes it");
        let bytes = bytes.into_inner();
        assert_eq!(bytes[1..5], [0, 1, 0x1f, 0x0a], "version and port come first");
        let read = |bytes: &[u8]| block_on(Hello::read(&mut Cursor::new(bytes)));
        assert_eq!(read(&bytes).expect("whole"), Some(hello));
        let first = Hello { port: 7946, born_us: 0, stands_aside: false, listed: None };
        assert_eq!(read(&[4, 0, 1, 0x1f, 0x0a]).expect("whole"), Some(first));
        assert_eq!(read(&[3, 0, 1, 0x1f]).expect("whole"), None);
        let later = [&[bytes[0] + 2], &bytes[1..], &[7, 7]].concat();
        assert_eq!(read(&later).expect("whole"), Some(hello), "a later release may say more");
        for bytes in crate::testing::corrupt::harmed(&bytes) {
            let is_whole = bytes.first().is_some_and(|length| usize::from(*length) < bytes.len());
            assert_eq!(read(&bytes).is_ok(), is_whole, "{bytes:?}");
        }
    }
}
