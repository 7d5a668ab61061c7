//! The general path for all queries that [`crate::short`] cannot answer. It parses and encodes with hickory.
//!
//! Responses are truncated here, because the encoder of hickory-proto 0.26.3 leaves stray bytes and drops the OPT
//! record when it truncates a message.

use hickory_proto::op::{Edns, Message, Metadata, OpCode, ResponseCode};
use hickory_server::net::xfer::Protocol;
use hickory_server::server::Request;

use crate::answer::{Answer, Decision, Zone};
use crate::table::Table;

/// The maximum size of a UDP response, even if the client accepts more. This size avoids fragmentation on practically
/// all links (DNS Flag Day 2020).
pub(crate) const UDP_BYTES_MAX: u16 = 1232;
/// The maximum size of a UDP response to a client without EDNS (RFC 1035 section 4.2.1).
pub(crate) const UDP_BYTES_PLAIN: u16 = 512;

/// Answers requests from the table.
#[derive(Debug, Default)]
pub(crate) struct ZoneHandler {
    pub(crate) table: Table,
    zone: Zone,
}

impl ZoneHandler {
    /// Decides how to handle a request.
    pub(crate) fn decide(&self, request: &Request) -> Decision {
        let [query] = request.queries.queries() else { return Decision::Answer(Answer::error(ResponseCode::FormErr)) };
        if request.edns.as_ref().is_some_and(|edns| edns.version() != 0) {
            return Decision::Answer(Answer::error(ResponseCode::BADVERS));
        }

        let client = request.src().ip().to_canonical();
        let is_internal = || self.table.containers.read().client(client).is_some_and(|client| client.is_internal);
        match self.zone.answer(&self.table, client, query.original()) {
            Decision::Forward if is_internal() => Decision::Answer(Answer::error(ResponseCode::ServFail)),
            decision => decision,
        }
    }
}

/// Encodes a response with as many records as fit the client's size limit.
pub(crate) fn encode(request: &Request, answer: Answer) -> Option<Vec<u8>> {
    let Answer { code, records, authority } = answer;
    let mut message = Message::response(request.metadata.id, OpCode::Query);
    message.metadata = Metadata::response_from_request(&request.metadata);
    message.metadata.response_code = code;
    message.metadata.authoritative = matches!(code, ResponseCode::NoError | ResponseCode::NXDomain);
    message.metadata.recursion_available = true;
    message.queries = request.queries.queries().iter().map(|query| query.original().clone()).collect();
    message.authorities = authority;
    message.edns = request.edns.as_ref().map(reply_edns);

    let mut encode_first = |count: usize| {
        message.answers = records[..count].to_vec();
        message.metadata.truncation = count < records.len();
        let has_all = |bytes: &[u8]| bytes[6..8] == (count as u16).to_be_bytes();
        message.to_vec().ok().filter(|bytes| bytes.len() <= bytes_max(request) && has_all(bytes))
    };

    encode_first(records.len()).or_else(|| {
        let fit = (1..records.len()).collect::<Vec<_>>().partition_point(|count| encode_first(*count).is_some());
        encode_first(fit)
    })
}

/// Returns the maximum size of the response to this request.
pub(crate) fn bytes_max(request: &Request) -> usize {
    match request.protocol() {
        Protocol::Tcp => u16::MAX.into(),
        _ => udp_bytes_max(request).into(),
    }
}

/// Returns the client's UDP payload size, clamped to the range that the server supports.
pub(crate) fn udp_bytes_max(request: &Request) -> u16 {
    request.edns.as_ref().map_or(UDP_BYTES_PLAIN, |edns| edns.max_payload().clamp(UDP_BYTES_PLAIN, UDP_BYTES_MAX))
}

/// Returns the OPT record for a response to a client that uses EDNS.
fn reply_edns(requested: &Edns) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(UDP_BYTES_MAX).set_version(0).set_dnssec_ok(requested.flags().dnssec_ok);
    edns
}
