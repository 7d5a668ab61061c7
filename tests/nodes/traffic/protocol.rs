//! The messages between the test and the servers and clients that it starts.
//!
//! Each server and client connects to the test's Unix socket and exchanges lines of JSON. These messages do not cross
//! the network under test, so they arrive whatever happens to that network.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::traffic::cases::{Family, Traffic};

/// The port for clients that use a name. It is the same in all versions of the server, unlike the target port.
pub(crate) const FIXED_PORT: u16 = 7000;

/// A point in time that all processes on this machine can compare.
pub(crate) type Time = Duration;

pub(crate) fn now() -> Time {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

pub(crate) fn send(mut stream: &UnixStream, message: &impl Serialize) -> Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(stream.write_all(&line)?)
}

/// Returns the addresses in the network namespace of this thread, except the loopback addresses.
pub(crate) fn own_addresses() -> Result<BTreeSet<IpAddr>> {
    let addresses = nix::ifaddrs::getifaddrs()?.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        v4.or(address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    });
    Ok(addresses.filter(|address| !address.is_loopback()).collect())
}

/// A message to the test.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    /// The first message of a server. The server is about to listen.
    Server(Identity),
    /// The server has received SIGTERM.
    Stopping(Time),
    /// The first message of a client.
    Client { name: String, addresses: BTreeSet<IpAddr> },
    /// The current state of an attempt, which replaces its earlier state.
    Attempt { flow: usize, number: usize, attempt: Attempt },
}

/// A message to a client.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    Start(Probe),
    /// Start no more attempts, and complete one last request on each open connection.
    Finish,
    /// Abandon all flows.
    Abort,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) task: String,
    pub(crate) service: String,
    pub(crate) slot: usize,
    pub(crate) node: usize,
    pub(crate) version: u32,
    pub(crate) target_port: u16,
}

/// The instructions for one flow of traffic.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Probe {
    pub(crate) flow: usize,
    /// `None` only resolves the name.
    pub(crate) traffic: Option<Traffic>,
    pub(crate) family: Family,
    pub(crate) destination: Destination,
    pub(crate) port: u16,
    pub(crate) interval: Duration,
    pub(crate) connect_timeout: Duration,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Destination {
    Address(IpAddr),
    Name {
        name: String,
        /// The DNS server to query. `None` uses the C library and `/etc/resolv.conf`.
        server: Option<SocketAddr>,
        /// Whether the address is a virtual address, which a UDP client resolves only once.
        is_stable: bool,
    },
}

/// One TCP connection, one datagram or one lookup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Attempt {
    pub(crate) started: Time,
    pub(crate) kind: Kind,
    /// The address that the client used.
    pub(crate) address: Option<IpAddr>,
    /// The server's first response, and its arrival time.
    pub(crate) answer: Option<(Time, Answer)>,
    pub(crate) end: Option<(Time, End)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    Lookup,
    /// A datagram of this many bytes.
    Datagram(usize),
    /// A connection with one request, which the server takes this many milliseconds to complete.
    Request(u64),
    /// A connection with one request after another.
    Busy,
    /// A connection that is silent after its first request.
    Idle,
    /// A connection that waits for a response. The server completes the request only after SIGTERM.
    Waiting,
}

/// The server's description of itself and of the client.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Answer {
    pub(crate) task: String,
    pub(crate) version: u32,
    pub(crate) port: u16,
    pub(crate) client: SocketAddr,
    /// Whether the server has received SIGTERM.
    pub(crate) is_stopping: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum End {
    /// All requests were completed, or the name was resolved.
    Completed,
    /// The name does not exist, or has no address in the client's family.
    NotFound,
    LookupFailed(String),
    /// The connection was refused, reset or closed, or its destination was unreachable.
    Failed(String),
    ConnectTimeout,
    /// The response was not what the server sent.
    Corrupt(String),
}

/// The lines on a TCP connection. The server responds to a request with an [`Answer`] at once, and completes it later.
pub(crate) mod line {
    /// A request that lasts until the client's next line, or until shortly after SIGTERM. All other requests are a
    /// duration in milliseconds.
    pub(crate) const WAIT: &str = "wait";
    /// The request is complete.
    pub(crate) const DONE: &str = "done";
    /// The server closes the connection, and no request that it has begun is incomplete.
    pub(crate) const CLOSE: &str = "close";
}
