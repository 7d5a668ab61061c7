//! Forwards queries for external names to the upstream resolvers.
//!
//! The forwarder builds a new query instead of passing on the client's bytes, and accepts a response only if it
//! repeats the question and the random id. The response is returned unchanged, except that the client's id is
//! restored. The caller limits the number of concurrent queries.

use std::collections::BTreeMap;
use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::{FuturesOrdered, StreamExt};
use hickory_proto::op::{Edns, Header, Message, OpCode, Query, ResponseCode};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::Upstreams;

/// The maximum number of resolvers used from `resolv.conf`, as in glibc.
const NAMESERVERS_MAX: usize = 3;
/// The maximum number of resolvers for one query. Clients give up after 5 s, before the turn of any further resolver.
const UPSTREAMS_MAX: usize = 16;
/// The minimum time between two warnings about resolvers that do not respond.
const WARNING_INTERVAL: Duration = Duration::from_mins(10);
/// If a resolver has not responded after this time, the next resolver is queried in parallel. The timeouts of several
/// silent resolvers then overlap, and end before the client gives up.
const NEXT_AFTER: Duration = Duration::from_millis(300);
pub(crate) const DNS_PORT: u16 = 53;
/// Only this much of `/etc/resolv.conf` is parsed.
const RESOLV_CONF_BYTES_MAX: usize = 64 * 1024;
/// How long the resolvers from `/etc/resolv.conf` are cached.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// An ordered list of resolvers.
type List = Arc<[SocketAddr]>;

/// A client's question to forward.
#[derive(Clone, Debug)]
pub(crate) struct Question {
    pub(crate) client: IpAddr,
    pub(crate) query: Query,
    /// The message id that the client expects in the response.
    pub(crate) id: u16,
    /// The client's RD flag, which is copied into the responses that we generate.
    pub(crate) recursion_desired: bool,
    /// The client's CD flag, which disables DNSSEC validation.
    pub(crate) checking_disabled: bool,
    /// The client's EDNS options: its UDP payload size and its DO flag.
    pub(crate) edns: Option<(u16, bool)>,
    /// The client uses TCP and can receive long responses.
    pub(crate) over_tcp: bool,
}

impl Question {
    /// Generates a response without records. `truncated` makes the client retry over TCP.
    pub(crate) fn answer(&self, code: ResponseCode, truncated: bool) -> Vec<u8> {
        let mut message = Message::response(self.id, OpCode::Query);
        message.metadata.response_code = code;
        message.metadata.truncation = truncated;
        message.metadata.recursion_desired = self.recursion_desired;
        message.metadata.recursion_available = true;
        message.metadata.checking_disabled = self.checking_disabled;

        message.add_query(self.query.clone());
        if let Some((payload, dnssec)) = self.edns {
            let mut edns = Edns::new();
            edns.set_max_payload(payload).set_version(0).set_dnssec_ok(dnssec);
            message.set_edns(edns);
        }

        message.to_vec().unwrap_or_default()
    }
}

/// Sends queries to the upstream resolvers.
#[derive(Debug)]
pub(crate) struct Forwarder {
    upstreams: Upstreams,
    resolv_conf: PathBuf,
    attempt_timeout: Duration,
    cached: Mutex<Option<(Instant, List)>>,
    /// The resolvers of tasks whose service configures its own.
    clients: Mutex<BTreeMap<IpAddr, List>>,
    last_warning: Mutex<Option<Instant>>,
}

impl Forwarder {
    /// Creates a forwarder that gives each upstream `attempt_timeout` to respond.
    pub(crate) fn new(upstreams: Upstreams, resolv_conf: PathBuf, attempt_timeout: Duration) -> Self {
        Self {
            upstreams,
            resolv_conf,
            attempt_timeout,
            cached: Mutex::new(None),
            clients: Mutex::default(),
            last_warning: Mutex::default(),
        }
    }

    /// Suppresses the warning about unresponsive resolvers for one interval, for a short-lived forwarder.
    pub(crate) fn quiet(self) -> Self {
        *self.last_warning.lock() = Some(Instant::now());
        self
    }

    /// Sets the resolvers for one client. An empty list selects the default resolvers.
    pub(crate) fn set_client(&self, client: IpAddr, upstreams: &[IpAddr]) {
        let mut clients = self.clients.lock();
        if upstreams.is_empty() {
            clients.remove(&client);
        } else {
            clients.insert(client, upstreams.iter().map(|ip| SocketAddr::new(*ip, DNS_PORT)).collect());
        }
    }

    /// Returns a client's own resolvers, or an empty list if it uses the default resolvers.
    pub(crate) fn resolvers_of(&self, client: IpAddr) -> Vec<IpAddr> {
        self.clients
            .lock()
            .get(&client)
            .into_iter()
            .flat_map(|upstreams| upstreams.iter().map(SocketAddr::ip))
            .collect()
    }

    /// Clears the cached resolvers, so that the next query reads `resolv.conf` again.
    pub(crate) fn reload(&self) {
        *self.cached.lock() = None;
    }

    /// Returns the first usable response, or `None` if no upstream responded. Addresses in `own` are never queried.
    ///
    /// A response counts only after all earlier upstreams have failed or timed out, because an earlier upstream may
    /// know private names. SERVFAIL and REFUSED are returned only if no upstream has a better response.
    pub(crate) async fn forward(&self, question: &Question, own: &[SocketAddr]) -> Option<Vec<u8>> {
        let listed = self.upstreams(question.client);
        let mut waiting = listed.iter().filter(|upstream| !own.contains(upstream)).take(UPSTREAMS_MAX);
        let mut in_flight = FuturesOrdered::new();
        let mut error_response = None;
        loop {
            if let Some(upstream) = waiting.next() {
                in_flight.push_back(self.attempt(question, *upstream));
            }

            match timeout(NEXT_AFTER, in_flight.next()).await {
                Ok(None) => {
                    if error_response.is_none() {
                        self.warn_about(&listed);
                    }
                    return error_response;
                }
                Ok(Some(Some(UpstreamReply { code: ResponseCode::ServFail | ResponseCode::Refused, bytes }))) => {
                    error_response = error_response.or(Some(bytes));
                }
                Ok(Some(Some(reply))) => return Some(reply.bytes),
                Ok(Some(None)) | Err(_) => {}
            }
        }
    }

    fn warn_about(&self, resolvers: &[SocketAddr]) {
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(
                ?resolvers,
                "no upstream resolver answered a query for an external name: check /etc/resolv.conf, --upstream and \
                 the container's --dns"
            );
        }
    }

    /// Queries one upstream with the client's protocol. If TCP fails, falls back to UDP.
    async fn attempt(&self, question: &Question, upstream: SocketAddr) -> Option<UpstreamReply> {
        let sent = UpstreamQuery::new(question)?;
        if question.over_tcp
            && let Ok(Ok(reply)) = timeout(self.attempt_timeout, sent.over_tcp(upstream)).await
        {
            return Some(reply);
        }

        match timeout(self.attempt_timeout, sent.over_udp(upstream)).await {
            Ok(Ok(reply)) => Some(reply),
            Ok(Err(error)) => {
                tracing::debug!(%upstream, %error, "cannot query an upstream resolver");
                None
            }
            Err(_) => {
                tracing::debug!(%upstream, "an upstream resolver timed out");
                None
            }
        }
    }

    /// Returns the upstreams for a client, reading `resolv.conf` again if the cached list has expired.
    fn upstreams(&self, client: IpAddr) -> List {
        if let Some(own) = self.clients.lock().get(&client) {
            return own.clone();
        }

        match &self.upstreams {
            Upstreams::List(list) => list.as_slice().into(),
            Upstreams::System => {
                let mut cached = self.cached.lock();
                match cached.as_ref() {
                    Some((at, list)) if at.elapsed() < RELOAD_INTERVAL => list.clone(),
                    _ => {
                        let list: List = self.read_resolv_conf().into();
                        *cached = Some((Instant::now(), list.clone()));
                        list
                    }
                }
            }
        }
    }

    fn read_resolv_conf(&self) -> Vec<SocketAddr> {
        match std::fs::read(&self.resolv_conf) {
            Ok(bytes) => nameservers(&String::from_utf8_lossy(&bytes[..bytes.len().min(RESOLV_CONF_BYTES_MAX)])),
            Err(error) => {
                let path = self.resolv_conf.display();
                tracing::warn!(%path, %error, "cannot read the host's resolvers; external names will not resolve");
                Vec::new()
            }
        }
    }
}

/// A query as it is sent to an upstream.
struct UpstreamQuery {
    bytes: Vec<u8>,
    query: Query,
    id: u16,
    client_id: u16,
}

/// An upstream's response, with the client's id restored.
struct UpstreamReply {
    bytes: Vec<u8>,
    code: ResponseCode,
}

impl UpstreamQuery {
    fn new(question: &Question) -> Option<Self> {
        let id = RandomState::new().build_hasher().finish() as u16;
        let mut message = Message::query();
        message.metadata.id = id;
        message.metadata.recursion_desired = true;
        message.metadata.checking_disabled = question.checking_disabled;

        message.add_query(question.query.clone());
        if let Some((payload, dnssec)) = question.edns {
            let mut edns = Edns::new();
            edns.set_max_payload(payload).set_version(0).set_dnssec_ok(dnssec);
            message.set_edns(edns);
        }

        let bytes = message.to_vec().ok()?;
        Some(Self { bytes, query: question.query.clone(), id, client_id: question.id })
    }

    async fn over_udp(&self, upstream: SocketAddr) -> std::io::Result<UpstreamReply> {
        let any: IpAddr = if upstream.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0)).await?;
        socket.connect(upstream).await?;
        socket.send(&self.bytes).await?;

        let mut buffer = vec![0; usize::from(u16::MAX)];
        loop {
            let length = socket.recv(&mut buffer).await?;
            if let Some(reply) = self.reply(&buffer[..length]) {
                return Ok(reply);
            }
        }
    }

    async fn over_tcp(&self, upstream: SocketAddr) -> std::io::Result<UpstreamReply> {
        let mut stream = TcpStream::connect(upstream).await?;
        let length = u16::try_from(self.bytes.len()).map_err(std::io::Error::other)?;
        stream.write_all(&[&length.to_be_bytes(), self.bytes.as_slice()].concat()).await?;

        let length = stream.read_u16().await?;
        let mut buffer = vec![0; length.into()];
        stream.read_exact(&mut buffer).await?;
        self.reply(&buffer).ok_or_else(|| std::io::Error::other("the response does not match the query"))
    }

    /// Returns the reply with the client's id restored, or `None` if `bytes` is not a response to this query.
    fn reply(&self, bytes: &[u8]) -> Option<UpstreamReply> {
        let mut decoder = BinDecoder::new(bytes);
        let header = Header::read(&mut decoder).ok()?;
        let is_reply = bytes[2] & 0x80 != 0 && header.metadata.id == self.id && header.counts.queries == 1;
        let query = Query::read(&mut decoder).ok()?;
        let same = query.name == self.query.name
            && query.query_type == self.query.query_type
            && query.query_class == self.query.query_class;
        if !is_reply || !same {
            return None;
        }

        let mut bytes = bytes.to_vec();
        bytes[..2].copy_from_slice(&self.client_id.to_be_bytes());
        Some(UpstreamReply { bytes, code: header.metadata.response_code })
    }
}

/// Parses the `nameserver` lines of a `resolv.conf`, in order. Invalid lines are skipped.
fn nameservers(text: &str) -> Vec<SocketAddr> {
    let address = |line: &str| {
        let mut words = line.split_whitespace();
        if words.next() != Some("nameserver") {
            return None;
        }

        let word = words.next()?;
        let Some((address, link)) = word.split_once('%') else {
            return Some(SocketAddr::new(word.parse().ok()?, DNS_PORT));
        };
        let link = link.parse().ok().or_else(|| nix::net::if_::if_nametoindex(link).ok())?;
        Some(SocketAddrV6::new(address.parse().ok()?, DNS_PORT, 0, link).into())
    };
    text.lines().filter_map(address).take(NAMESERVERS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolv_conf_skips_invalid_lines() {
        let text = "# comment\nsearch example.com\nnameserver 192.0.2.1\n  nameserver\t2001:db8::1 # two\n\
                    nameserver nonsense\nnameserver\noptions ndots:2\nnameserver 192.0.2.2\nnameserver 192.0.2.3\n";
        let expected = ["192.0.2.1:53", "[2001:db8::1]:53", "192.0.2.2:53"].map(|text| text.parse().expect("address"));
        assert_eq!(nameservers(text), expected);
        assert_eq!(nameservers("nameserver fe80::53%lo")[0].to_string(), "[fe80::53%1]:53");
        assert!(nameservers("").is_empty());
    }
}
