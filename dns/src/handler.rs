//! The long path: any question, as hickory reads it, and its answer, as hickory writes it.
//!
//! Input: a [`Request`]. Output: a [`Decision`], and the bytes of an answer. That is cut here, with TC, because the
//! encoder of hickory-proto 0.26.3 leaves junk bytes and loses the OPT record when it has to cut.

use hickory_proto::op::{Edns, Message, Metadata, OpCode, ResponseCode};
use hickory_server::net::xfer::Protocol;
use hickory_server::server::Request;

use crate::answer::{Answer, Decision, Zone};
use crate::table::Table;

/// Bytes that an answer over UDP has at most when the client offers more: what passes every link unfragmented
/// (DNS Flag Day 2020).
pub(crate) const UDP_BYTES_MAX: u16 = 1232;
/// Bytes that an answer over UDP has at most when the client says nothing (RFC 1035 section 4.2.1).
pub(crate) const UDP_BYTES_PLAIN: u16 = 512;

/// Answers requests from the table.
#[derive(Debug, Default)]
pub(crate) struct ZoneHandler {
    /// The names that are served.
    pub(crate) table: Table,
    zone: Zone,
}

impl ZoneHandler {
    /// Decides on a request.
    pub(crate) fn decide(&self, request: &Request) -> Decision {
        let [query] = request.queries.queries() else { return Decision::Answer(Answer::error(ResponseCode::FormErr)) };
        if request.edns.as_ref().is_some_and(|edns| edns.version() != 0) {
            return Decision::Answer(Answer::error(ResponseCode::BADVERS));
        }
        let (query, client) = (query.original(), request.src().ip().to_canonical());
        self.zone.answer(&self.table, client, (&query.name, query.query_type, query.query_class))
    }
}

/// Returns the bytes of an answer, with as many of its records as the client takes.
pub(crate) fn encode(request: &Request, Answer { code, records, authority }: Answer) -> Option<Vec<u8>> {
    let mut message = Message::response(request.metadata.id, OpCode::Query);
    message.metadata = Metadata::response_from_request(&request.metadata);
    message.metadata.response_code = code;
    message.metadata.authoritative = matches!(code, ResponseCode::NoError | ResponseCode::NXDomain);
    message.metadata.recursion_available = true;
    message.queries = request.queries.queries().iter().map(|query| query.original().clone()).collect();
    (message.authorities, message.edns) = (authority, request.edns.as_ref().map(reply_edns));
    let mut with = |count: usize| {
        (message.answers, message.metadata.truncation) = (records[..count].to_vec(), count < records.len());
        let has_all = |bytes: &[u8]| bytes[6..8] == (count as u16).to_be_bytes();
        message.to_vec().ok().filter(|bytes| bytes.len() <= bytes_max(request) && has_all(bytes))
    };
    with(records.len()).or_else(|| {
        let fit = (1..records.len()).collect::<Vec<_>>().partition_point(|count| with(*count).is_some());
        with(fit)
    })
}

/// Returns how many bytes the answer to this request may have.
pub(crate) fn bytes_max(request: &Request) -> usize {
    match request.protocol() {
        Protocol::Tcp => u16::MAX.into(),
        _ => udp_bytes_max(request).into(),
    }
}

/// Returns how many bytes the client of this request takes over UDP, as far as we send so many.
pub(crate) fn udp_bytes_max(request: &Request) -> u16 {
    request.edns.as_ref().map_or(UDP_BYTES_PLAIN, |edns| edns.max_payload().clamp(UDP_BYTES_PLAIN, UDP_BYTES_MAX))
}

/// Returns our OPT record to a client that sent one.
fn reply_edns(requested: &Edns) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(UDP_BYTES_MAX).set_version(0).set_dnssec_ok(requested.flags().dnssec_ok);
    edns
}
