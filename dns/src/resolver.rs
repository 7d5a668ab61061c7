//! Looks up the records that the node itself needs for DNS-01 challenges.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use crate::forward::{DNS_PORT, Forwarder, Question};
use crate::{DnsConfig, Upstreams};

const UDP_PAYLOAD_BYTES: u16 = 1_232;

/// A client of one server, or of the host's resolvers. Names have no final dot.
#[derive(Debug)]
pub struct Resolver(Forwarder);

impl Resolver {
    pub fn new(server: Option<IpAddr>) -> Self {
        let config = DnsConfig::default();
        let upstreams = match server {
            Some(address) => Upstreams::List(vec![SocketAddr::new(address, DNS_PORT)]),
            None => Upstreams::System,
        };
        Self(Forwarder::new(upstreams, config.resolv_conf, config.forward_timeout).quiet())
    }

    /// Returns the target of a CNAME record.
    pub async fn alias(&self, name: &str) -> Option<String> {
        self.ask(name, RecordType::CNAME).await?.iter().find_map(|record| match &record.data {
            RData::CNAME(target) => plain_name(&target.0),
            _ => None,
        })
    }

    pub async fn name_servers(&self, zone: &str) -> Vec<String> {
        let records = self.ask(zone, RecordType::NS).await.unwrap_or_default();
        let names = records.iter().filter_map(|record| match &record.data {
            RData::NS(server) => plain_name(&server.0),
            _ => None,
        });
        names.collect()
    }

    /// Returns the first IPv4 address and the first IPv6 address of a name.
    pub async fn addresses(&self, name: &str) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for kind in [RecordType::A, RecordType::AAAA] {
            let records = self.ask(name, kind).await.unwrap_or_default();
            addresses.extend(records.iter().find_map(|record| record.data.ip_addr()));
        }
        addresses
    }

    /// Returns whether a name has a TXT record with this value, or `None` if there was no usable response.
    pub async fn has_text(&self, name: &str, value: &str) -> Option<bool> {
        let records = self.ask(name, RecordType::TXT).await?;
        Some(records.iter().any(|record| matches!(&record.data, RData::TXT(text) if text.to_string() == value)))
    }

    async fn ask(&self, name: &str, kind: RecordType) -> Option<Vec<Record>> {
        let mut question = Question {
            client: Ipv4Addr::LOCALHOST.into(),
            query: Query::query(Name::from_ascii(format!("{name}.")).ok()?, kind),
            id: 0,
            recursion_desired: true,
            checking_disabled: false,
            edns: Some((UDP_PAYLOAD_BYTES, false)),
            over_tcp: false,
        };

        let mut response = self.send(&question).await?;
        if response.metadata.truncation {
            question.over_tcp = true;
            response = self.send(&question).await?;
        }
        matches!(response.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
            .then_some(response.answers)
    }

    async fn send(&self, question: &Question) -> Option<Message> {
        Message::from_vec(&self.0.forward(question, &[]).await?).ok()
    }
}

/// A label can contain any byte. Names that would need quoting are ignored, because callers pass them to programs.
fn plain_name(name: &Name) -> Option<String> {
    let text = name.to_ascii().trim_end_matches('.').to_ascii_lowercase();
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_names_that_need_quoting() {
        for (label, expected) in [("_A-1", Some("_a-1.test")), ("a b", None), ("a\nsend", None), ("a.b", None)] {
            let name = Name::from_labels([label.as_bytes(), b"test"]).unwrap();
            assert_eq!(plain_name(&name).as_deref(), expected);
        }
    }
}
