//! Handles the DNS queries that the UDP and TCP listeners receive.
//!
//! A query for a cluster name is answered in the loop that read it. Only forwarded queries get their own tokio task,
//! and their number is limited.
//!
//! We do not use hickory's server loops. As of 0.26.3, they respond to malformed packets that are themselves
//! responses, allocate memory based on a count in the packet, do not limit connections, and spawn a task per packet.

pub(crate) mod tcp;
pub(crate) mod udp;

use std::net::SocketAddr;
use std::sync::Arc;

use hickory_proto::op::{Header, HeaderCounts, Metadata, OpCode, ResponseCode};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable};
use hickory_server::net::xfer::Protocol;
use hickory_server::server::Request;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::answer::{Answer, Decision};
use crate::clients::Clients;
use crate::forward::{Forwarder, Question};
use crate::handler::{ZoneHandler, bytes_max, encode, udp_bytes_max};
use crate::short;
use crate::stats::Counters;

/// The maximum size of a query. The kernel truncates longer datagrams, which then fail to parse.
const QUESTION_BYTES_MAX: usize = 4096;
pub(crate) const HEADER_BYTES: usize = 12;

/// The state that all listeners share.
pub(crate) struct Shared {
    pub(crate) handler: ZoneHandler,
    pub(crate) forwarder: Forwarder,
    /// Limits the number of concurrent forwarded queries.
    pub(crate) forwards: Arc<Semaphore>,
    /// The server's own listen addresses, which are never used as upstreams.
    pub(crate) own: Mutex<Vec<SocketAddr>>,
    /// Cancelled when the listeners must stop reading queries.
    pub(crate) finishing: CancellationToken,
    pub(crate) counters: Counters,
    clients: Clients,
}

/// The result of handling one packet.
enum Outcome {
    /// The packet is not a query and gets no response.
    Ignore,
    /// The response was written to the output buffer.
    Answered,
    /// The query must be forwarded to the upstream resolvers.
    Forward(Box<Forward>),
}

/// A query that is about to be forwarded.
struct Forward {
    question: Question,
    /// The largest response that the client accepts.
    bytes_max: usize,
    permit: OwnedSemaphorePermit,
}

impl Shared {
    /// Creates the shared state. At most `forwards_max` queries are forwarded concurrently.
    pub(crate) fn new(forwarder: Forwarder, forwards_max: usize, clients: Clients) -> Self {
        Self {
            handler: ZoneHandler::default(),
            forwarder,
            forwards: Arc::new(Semaphore::new(forwards_max)),
            own: Mutex::default(),
            finishing: CancellationToken::new(),
            counters: Counters::default(),
            clients,
        }
    }

    /// Handles one packet from a client. An immediate response is appended to `out`.
    fn handle(&self, bytes: &[u8], from: SocketAddr, protocol: Protocol, out: &mut Vec<u8>) -> Outcome {
        let is_query = bytes.len() >= HEADER_BYTES && bytes[2] & 0x80 == 0;
        if !is_query || from.port() == 0 {
            return Outcome::Ignore;
        }

        let client = from.ip().to_canonical();
        let table = &self.handler.table;
        let is_container = table.containers.read().client(client).is_some();
        let is_allowed =
            is_container || client.is_loopback() || table.is_of_overlay(client) || self.clients.allows(client);
        let counters = &self.counters;
        let (counter, answer) = if !is_allowed {
            (&counters.rejected, header_only_answer(bytes, ResponseCode::Refused))
        } else if !is_container && short::answer(table, client, bytes, protocol == Protocol::Tcp, out).is_some() {
            counters.local.increment();
            return Outcome::Answered;
        } else if let Some(code) = header_error(bytes) {
            (&counters.rejected, header_only_answer(bytes, code))
        } else if let Ok(request) = Request::from_bytes(bytes.to_vec(), from, protocol) {
            match self.handler.decide(&request) {
                Decision::Answer(answer) => (&counters.local, encode(&request, answer)),
                Decision::Forward => match question(&request).zip(self.forwards.clone().try_acquire_owned().ok()) {
                    Some((question, permit)) => {
                        return Outcome::Forward(Box::new(Forward {
                            question,
                            bytes_max: bytes_max(&request),
                            permit,
                        }));
                    }
                    None => (&counters.failed, encode(&request, Answer::error(ResponseCode::ServFail))),
                },
            }
        } else {
            (&counters.rejected, header_only_answer(bytes, ResponseCode::FormErr))
        };
        counter.increment();

        let Some(answer) = answer else { return Outcome::Ignore };
        out.extend(answer);
        Outcome::Answered
    }

    /// Forwards a query and returns the response for the client. The response is SERVFAIL if no upstream responded.
    async fn forward(&self, forward: Forward) -> Vec<u8> {
        let Forward { question, bytes_max, permit } = forward;
        let own = self.own.lock().clone();
        let answer = self.forwarder.forward(&question, &own).await;
        drop(permit);

        let counter = if answer.is_some() { &self.counters.forwarded } else { &self.counters.failed };
        counter.increment();

        match answer {
            Some(bytes) if bytes.len() <= bytes_max => bytes,
            Some(_) => question.answer(ResponseCode::NoError, true),
            None => question.answer(ResponseCode::ServFail, false),
        }
    }
}

/// Returns the error code for a packet that can be rejected from its header alone, before the rest is parsed.
fn header_error(bytes: &[u8]) -> Option<ResponseCode> {
    let questions = u16::from_be_bytes([bytes[4], bytes[5]]);
    match OpCode::from_u8(bytes[2] >> 3 & 0x0f) {
        OpCode::Query if questions == 1 => None,
        OpCode::Query => Some(ResponseCode::FormErr),
        OpCode::Notify | OpCode::Update => Some(ResponseCode::Refused),
        _ => Some(ResponseCode::NotImp),
    }
}

/// Returns a response that consists of only a header, for a packet whose body was not parsed.
fn header_only_answer(bytes: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
    let header = Header::read(&mut BinDecoder::new(bytes)).ok()?;
    let mut metadata = Metadata::response_from_request(&header.metadata);
    metadata.response_code = code;
    Header { metadata, counts: HeaderCounts::default() }.to_bytes().ok()
}

/// Extracts the question to forward from a request.
fn question(request: &Request) -> Option<Question> {
    let query = request.queries.queries().first()?.original().clone();
    Some(Question {
        client: request.src().ip().to_canonical(),
        query,
        id: request.metadata.id,
        recursion_desired: request.metadata.recursion_desired,
        checking_disabled: request.metadata.checking_disabled,
        edns: request.edns.as_ref().map(|edns| (udp_bytes_max(request), edns.flags().dnssec_ok)),
        over_tcp: request.protocol() == Protocol::Tcp,
    })
}
