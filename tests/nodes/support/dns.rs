//! Encodes and decodes DNS messages by hand, so that the tests do not depend on the server's DNS library.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result};

use super::{Node, inside};

/// A DNS response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    /// The response code: 0 is NOERROR and 3 is NXDOMAIN.
    pub(crate) code: u8,
    /// The addresses of its A records, sorted.
    pub(crate) addresses: Vec<Ipv4Addr>,
    /// The number of records in the authority section.
    pub(crate) authorities: u16,
}

/// Queries a node for the A records of a name, from the node's own host.
pub(crate) fn ask(node: &Node, name: &str) -> Result<Answer> {
    ask_within(node, name, Duration::from_secs(5))
}

/// Like [`ask`], with this timeout for the response.
pub(crate) fn ask_within(node: &Node, name: &str, timeout: Duration) -> Result<Answer> {
    let mut question = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        question.push(u8::try_from(label.len())?);
        question.extend_from_slice(label.as_bytes());
    }

    question.extend_from_slice(&[0, 0, 1, 0, 1]);
    let length = question.len();
    let answer = inside(&node.namespace, move || -> std::io::Result<Vec<u8>> {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.set_read_timeout(Some(timeout))?;
        socket.send_to(&question, "127.0.0.1:7953")?;
        let mut buffer = vec![0; 4096];
        let length = socket.recv(&mut buffer)?;
        buffer.truncate(length);
        Ok(buffer)
    })??;

    read(&answer, length).context("a malformed answer")
}

fn read(bytes: &[u8], mut at: usize) -> Option<Answer> {
    let number = |at: usize| Some(u16::from_be_bytes([*bytes.get(at)?, *bytes.get(at + 1)?]));
    let mut addresses = Vec::new();
    for _ in 0..number(6)? {
        // A name ends with a zero, or with a pointer of two bytes.
        while bytes.get(at)? & 0xc0 == 0 && bytes[at] != 0 {
            at += 1 + usize::from(bytes[at]);
        }
        at += if bytes[at] == 0 { 1 } else { 2 };
        let kind = number(at)?;
        let length = usize::from(number(at + 8)?);
        if let (1, [a, b, c, d]) = (kind, bytes.get(at + 10..at + 10 + length)?) {
            addresses.push(Ipv4Addr::new(*a, *b, *c, *d));
        }
        at += 10 + length;
    }

    addresses.sort_unstable();
    Some(Answer { code: bytes.get(3)? & 0x0f, addresses, authorities: number(8)? })
}

/// Responds to one query, with this address if it asks for an A record. Returns the queried name, or `None` on a
/// timeout.
pub(crate) fn answer_one(server: &UdpSocket, address: [u8; 4]) -> Result<Option<String>> {
    let mut buffer = [0; 512];
    let (length, client) = match server.recv_from(&mut buffer) {
        Ok(received) => received,
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return Ok(None),
        Err(error) => return Err(error.into()),
    };

    let mut at = 12;
    let mut labels = Vec::new();
    while let Some(count) = buffer[..length].get(at).copied().filter(|count| *count > 0) {
        let end = at + 1 + usize::from(count);
        labels.push(String::from_utf8_lossy(buffer.get(at + 1..end).context("expected a label")?).into_owned());
        at = end;
    }

    let is_a_query = buffer[at + 1..at + 3] == [0, 1];
    let head = [&buffer[..2], &[0x81, 0x80, 0, 1, 0, u8::from(is_a_query), 0, 0, 0, 0], &buffer[12..at + 5]].concat();

    // The record points to the name in the question, and has a TTL of 60 seconds.
    let record = [&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4][..], &address].concat();
    server.send_to(&if is_a_query { [head, record].concat() } else { head }, client)?;
    Ok(Some(labels.join(".").to_lowercase()))
}
