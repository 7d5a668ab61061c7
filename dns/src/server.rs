//! The sockets: loops of our own over UDP and TCP, and what becomes of each question.
//!
//! Input: datagrams and streams. Output: answers. hickory's own loops are not used because (0.26.3) they answer
//! malformed packets that are themselves answers, reserve memory by a count that a stranger writes, cap no
//! connections and make a task for every packet. Here a question about the shoal is answered in the loop that read
//! it; only forwarded ones get a task of their own, bounded in number.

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

/// Bytes of a question at most; longer datagrams are cut by the kernel and then malformed.
const QUESTION_BYTES_MAX: usize = 4096;
/// Bytes of a DNS header.
pub(crate) const HEADER_BYTES: usize = 12;

/// What all listeners share.
pub(crate) struct Shared {
    pub(crate) handler: ZoneHandler,
    pub(crate) forwarder: Forwarder,
    /// One permit for each question that may be with the host's resolvers.
    pub(crate) forwards: Arc<Semaphore>,
    /// The addresses on which we listen: never asked as upstreams.
    pub(crate) own: Mutex<Vec<SocketAddr>>,
    /// Cancelled when no more questions are to be read.
    pub(crate) finishing: CancellationToken,
    clients: Clients,
}

/// What follows from some bytes of a client.
enum Outcome {
    /// They are not a question: nothing is sent.
    Ignore,
    /// The bytes to send are written.
    Answered,
    /// The host's resolvers are asked first.
    Forward(Box<Forward>),
}

/// A question on its way to the host's resolvers.
struct Forward {
    question: Question,
    /// The bytes that the client takes at most.
    bytes_max: usize,
    permit: OwnedSemaphorePermit,
}

impl Shared {
    /// Makes what listeners share; at most `forwards_max` questions are forwarded at once.
    pub(crate) fn new(forwarder: Forwarder, forwards_max: usize, clients: Clients) -> Self {
        Self {
            handler: ZoneHandler::default(),
            forwarder,
            forwards: Arc::new(Semaphore::new(forwards_max)),
            own: Mutex::default(),
            finishing: CancellationToken::new(),
            clients,
        }
    }

    /// Decides on some bytes from a client. An answer is appended to `out`.
    fn handle(&self, bytes: &[u8], from: SocketAddr, protocol: Protocol, out: &mut Vec<u8>) -> Outcome {
        if bytes.len() < HEADER_BYTES || bytes[2] & 0x80 != 0 || from.port() == 0 {
            return Outcome::Ignore;
        }
        let (client, table) = (from.ip().to_canonical(), &self.handler.table);
        let answer = if !(client.is_loopback() || table.is_of_overlay(client) || self.clients.allows(client)) {
            header_only_answer(bytes, ResponseCode::Refused)
        } else if short::answer(table, client, bytes, protocol == Protocol::Tcp, out).is_some() {
            return Outcome::Answered;
        } else if let Some(code) = header_error(bytes) {
            header_only_answer(bytes, code)
        } else if let Ok(request) = Request::from_bytes(bytes.to_vec(), from, protocol) {
            match self.handler.decide(&request) {
                Decision::Answer(answer) => encode(&request, answer),
                Decision::Forward => match question(&request).zip(self.forwards.clone().try_acquire_owned().ok()) {
                    Some((question, permit)) => {
                        return Outcome::Forward(Box::new(Forward {
                            question,
                            bytes_max: bytes_max(&request),
                            permit,
                        }));
                    }
                    None => encode(&request, Answer::error(ResponseCode::ServFail)),
                },
            }
        } else {
            header_only_answer(bytes, ResponseCode::FormErr)
        };
        let Some(answer) = answer else { return Outcome::Ignore };
        out.extend(answer);
        Outcome::Answered
    }

    /// Asks the host's resolvers and returns what is to be sent to the client: SERVFAIL if none answered.
    async fn forward(&self, forward: Forward) -> Vec<u8> {
        let Forward { question, bytes_max, permit } = forward;
        let own = self.own.lock().clone();
        let answer = self.forwarder.forward(&question, &own).await;
        drop(permit);
        match answer {
            Some(bytes) if bytes.len() <= bytes_max => bytes,
            Some(_) => question.answer(ResponseCode::NoError, true),
            None => question.answer(ResponseCode::ServFail, false),
        }
    }
}

/// Returns why a packet is refused by its header alone, before anything in it is believed.
fn header_error(bytes: &[u8]) -> Option<ResponseCode> {
    let questions = u16::from_be_bytes([bytes[4], bytes[5]]);
    match OpCode::from_u8(bytes[2] >> 3 & 0x0f) {
        OpCode::Query if questions == 1 => None,
        OpCode::Query => Some(ResponseCode::FormErr),
        OpCode::Notify | OpCode::Update => Some(ResponseCode::Refused),
        _ => Some(ResponseCode::NotImp),
    }
}

/// Returns an answer of a header alone, to a packet of which only the header was understood.
fn header_only_answer(bytes: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
    let header = Header::read(&mut BinDecoder::new(bytes)).ok()?;
    let mut metadata = Metadata::response_from_request(&header.metadata);
    metadata.response_code = code;
    Header { metadata, counts: HeaderCounts::default() }.to_bytes().ok()
}

/// Returns the question of a request, to be put to others.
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
