//! Resolves names for the client.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, bail};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::timeout;

use crate::traffic::cases::Family;
use crate::traffic::protocol::{Destination, End};

/// The timeout and the number of attempts. They match the `resolv.conf` of a task.
const TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPTS: usize = 3;

/// Returns the destination's addresses in one family. The list is never empty.
pub(crate) async fn resolve(destination: &Destination, family: Family) -> Result<Vec<IpAddr>, End> {
    let found = match destination {
        Destination::Address(address) => Ok(vec![*address]),
        Destination::Name { name, server: None, .. } => with_c_library(name).await,
        Destination::Name { name, server: Some(server), .. } => with_server(name, *server, family).await,
    };

    let mut addresses = found.map_err(|error| End::LookupFailed(format!("{error:#}")))?;
    addresses.retain(|address| address.is_ipv6() == (family == Family::V6));
    if addresses.is_empty() { Err(End::NotFound) } else { Ok(addresses) }
}

async fn with_c_library(name: &str) -> Result<Vec<IpAddr>> {
    // The standard library exposes `EAI_NONAME` and `EAI_NODATA` only as text.
    let is_not_found = |text: &str| text.contains("not known") || text.contains("No address associated");
    match lookup_host((name, 0)).await {
        Ok(found) => Ok(found.map(|address| address.ip()).collect()),
        Err(error) if is_not_found(&error.to_string()) => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

/// Queries a server directly, because `resolv.conf` cannot name the port on which a node serves its host.
async fn with_server(name: &str, server: SocketAddr, family: Family) -> Result<Vec<IpAddr>> {
    let record_type = if family == Family::V6 { RecordType::AAAA } else { RecordType::A };
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(name)?, record_type));

    let socket = UdpSocket::bind("0.0.0.0:0").await?;
    socket.connect(server).await?;
    let mut buffer = vec![0; 4096];
    for _ in 0..ATTEMPTS {
        socket.send(&query.to_vec()?).await?;
        let Ok(length) = timeout(TIMEOUT, socket.recv(&mut buffer)).await else { continue };

        let response = Message::from_vec(&buffer[..length?])?;
        return match response.metadata.response_code {
            ResponseCode::NoError | ResponseCode::NXDomain => {
                Ok(response.answers.iter().filter_map(|record| record.data.ip_addr()).collect())
            }
            code => bail!("{code}"),
        };
    }
    bail!("no response from {server}")
}
