//! Reads and writes the header of the PROXY protocol, with which a load balancer or a node names its client.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpStream;

const SIGNATURE_V1: &[u8] = b"PROXY ";
const SIGNATURE_V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const LINE_BYTES_MAX: usize = 107;
const COMMAND_LOCAL: u8 = 0x20;
const COMMAND_PROXY: u8 = 0x21;
const TCP_IPV4: u8 = 0x11;
const TCP_IPV6: u8 = 0x21;
/// The wait for the rest of a signature, because peeking again would return at once.
const PAUSE: Duration = Duration::from_millis(10);

/// Returns a header of version 2, always for IPv6.
pub(crate) fn header(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let mut header = [SIGNATURE_V2, &[COMMAND_PROXY, TCP_IPV6, 0, 36]].concat();
    for address in [source, destination] {
        header.extend(match address.ip() {
            IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
            IpAddr::V6(address) => address.octets(),
        });
    }
    header.extend(source.port().to_be_bytes());
    header.extend(destination.port().to_be_bytes());
    header
}

/// Consumes the header if a connection starts with one, and returns the client's address if the header has one.
pub(crate) async fn read(stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    let mut bytes = [0; SIGNATURE_V2.len()];
    loop {
        let count = stream.peek(&mut bytes).await?;
        let start = &bytes[..count];
        if start.starts_with(SIGNATURE_V1) {
            return read_v1(stream).await;
        }
        if start == SIGNATURE_V2 {
            return read_v2(stream).await;
        }
        if start.is_empty() || !SIGNATURE_V1.starts_with(start) && !SIGNATURE_V2.starts_with(start) {
            return Ok(None);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn read_v1(stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    let mut line = Vec::new();
    while !line.ends_with(b"\n") {
        let mut bytes = [0; LINE_BYTES_MAX];
        let count = stream.peek(&mut bytes).await?.min(LINE_BYTES_MAX - line.len());
        let part = bytes[..count].split_inclusive_mut(|byte| *byte == b'\n').next().ok_or_else(invalid)?;
        stream.read_exact(part).await?;
        line.extend_from_slice(part);
    }

    let line = String::from_utf8_lossy(&line);
    let words: Vec<&str> = line.strip_suffix("\r\n").ok_or_else(invalid)?.split(' ').collect();
    match words[1..] {
        ["UNKNOWN", ..] => Ok(None),
        ["TCP4" | "TCP6", source, _, _, _] => Ok(Some(source.parse::<IpAddr>().map_err(|_| invalid())?.to_canonical())),
        _ => Err(invalid()),
    }
}

async fn read_v2(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<IpAddr>> {
    let mut start = [0; 16];
    stream.read_exact(&mut start).await?;
    let [.., command, protocol, high, low] = start;
    let mut rest = vec![0; u16::from_be_bytes([high, low]).into()];
    stream.read_exact(&mut rest).await?;

    let source = match (command, protocol, rest.len()) {
        (COMMAND_LOCAL, ..) | (COMMAND_PROXY, 0, _) => None,
        (COMMAND_PROXY, TCP_IPV4, 12..) => rest.first_chunk::<4>().copied().map(IpAddr::from),
        (COMMAND_PROXY, TCP_IPV6, 36..) => rest.first_chunk::<16>().copied().map(IpAddr::from),
        _ => return Err(invalid()),
    };
    Ok(source.map(|source| source.to_canonical()))
}

fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "invalid PROXY protocol header")
}
