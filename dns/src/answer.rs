//! Decides whether a query is answered locally or forwarded, and builds the local answers. This module does no I/O.
//!
//! [`crate::lookup`] defines which names exist. Unknown single-label names, with or without a `tasks.` prefix, get
//! NXDOMAIN and are not forwarded, because that would only leak service names. The exception is the record types that
//! a validating resolver requests for a top-level domain, such as `DS` for `com`. All other names outside the zone are
//! forwarded. Negative answers for names in the zone include the SOA record, as RFC 2308 requires.
//!
//! A standalone container that has its own resolvers can ask them for single-label names too.

use std::net::IpAddr;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::rdata::{NS, SOA};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};

use shoal_cluster::plan::names::ZONE;

use crate::lookup::{Lookup, reversed};
use crate::table::Table;

/// The TTL of positive and negative answers. It is short so that clients stop using a failed task soon after the
/// failure is detected. A repeated query costs only about 0.1 ms, because the server is on the same machine.
pub(crate) const TTL_SECONDS: u32 = 1;
/// The maximum number of addresses per answer, chosen so that both families fit in a TCP message (65,535 bytes).
/// A larger service returns a different subset each time, because its addresses rotate.
pub(crate) const ANSWER_ADDRESSES_MAX: usize = 1_000;
/// The refresh, retry and expire times of the SOA record. They have no effect, because there are no secondaries.
pub(crate) const SOA_TIMES_SECONDS: [i32; 3] = [60, 10, 3600];

/// How a query is handled.
#[derive(Debug, PartialEq)]
pub(crate) enum Decision {
    /// The server answers the query itself.
    Answer(Answer),
    /// The name is external, so the query goes to the upstream resolvers.
    Forward,
}

/// An authoritative answer.
#[derive(Debug, PartialEq)]
pub(crate) struct Answer {
    pub(crate) code: ResponseCode,
    /// The records of the answer section.
    pub(crate) records: Vec<Record>,
    /// The authority section. It contains the SOA record in negative answers for the zone, and is otherwise empty.
    pub(crate) authority: Vec<Record>,
}

/// Answers queries for the cluster's zone.
#[derive(Debug)]
pub(crate) struct Zone {
    apex: Name,
}

impl Default for Zone {
    fn default() -> Self {
        Self { apex: Name::from_ascii(format!("{ZONE}.")).expect("the zone is a constant and a valid name") }
    }
}

impl Zone {
    /// Decides how to handle a query from `client`.
    pub(crate) fn answer(&self, table: &Table, client: IpAddr, query: &Query) -> Decision {
        let name = &query.name;
        let kind = query.query_type;
        if query.query_class != DNSClass::IN || matches!(kind, RecordType::AXFR | RecordType::IXFR) {
            return Decision::Answer(Answer::error(ResponseCode::Refused));
        }
        let in_zone = self.apex.zone_of(name);

        let zone_labels = if in_zone { self.apex.iter().len() } else { 0 };
        let own = name.iter().take(name.iter().len() - zone_labels);
        let labels: Vec<String> = own.map(|label| String::from_utf8_lossy(label).to_ascii_lowercase()).collect();
        let labels: Vec<&str> = labels.iter().map(String::as_str).collect();

        let has_resolvers = || table.containers.read().client(client).is_some_and(|own| !own.resolvers.is_empty());
        let found = Lookup { table, scope: client.into(), kind }.records(name, &labels);
        let code = match (found, &labels[..], in_zone) {
            (Some(found), ..) if !found.is_empty() => {
                let records =
                    found.into_iter().map(|data| Record::from_rdata(name.clone(), TTL_SECONDS, data)).collect();
                return Decision::Answer(Answer { code: ResponseCode::NoError, records, authority: Vec::new() });
            }
            (None, [], true) => return Decision::Answer(self.apex_answer(kind, table.serial())),
            (None, [_], false) if is_tld_record_type(kind) || has_resolvers() => return Decision::Forward,
            // A name also exists if there are names below it.
            (Some(_), ..) | (None, ["tasks" | "ns"], true) | (None, ["internal"], false) => ResponseCode::NoError,
            (None, _, true) | (None, [_] | ["tasks", _], false) => ResponseCode::NXDomain,
            (None, ..) if reversed(name).is_some_and(|address| table.is_of_overlay(address)) => ResponseCode::NXDomain,
            (None, ..) => return Decision::Forward,
        };
        Decision::Answer(self.negative(code, table.serial(), in_zone))
    }

    fn apex_answer(&self, kind: RecordType, serial: u32) -> Answer {
        let record = match kind {
            RecordType::SOA | RecordType::ANY => self.soa(serial),
            RecordType::NS => Record::from_rdata(self.apex.clone(), TTL_SECONDS, RData::NS(NS(self.server()))),
            _ => return self.negative(ResponseCode::NoError, serial, true),
        };
        Answer { code: ResponseCode::NoError, records: vec![record], authority: Vec::new() }
    }

    /// Returns an answer without records. It includes the SOA record if the name is in the zone.
    fn negative(&self, code: ResponseCode, serial: u32, in_zone: bool) -> Answer {
        let authority = if in_zone { vec![self.soa(serial)] } else { Vec::new() };
        Answer { code, records: Vec::new(), authority }
    }

    fn soa(&self, serial: u32) -> Record {
        let [refresh, retry, expire] = SOA_TIMES_SECONDS;
        let contact = self.apex.prepend_label("hostmaster").unwrap_or_else(|_| self.apex.clone());
        let data = SOA::new(self.server(), contact, serial, refresh, retry, expire, TTL_SECONDS);
        Record::from_rdata(self.apex.clone(), TTL_SECONDS, RData::SOA(data))
    }

    /// Returns the name of the zone's name server. Every node acts as that server.
    fn server(&self) -> Name {
        self.apex.prepend_label("ns").unwrap_or_else(|_| self.apex.clone())
    }
}

impl Answer {
    /// Returns an answer that has only a response code.
    pub(crate) fn error(code: ResponseCode) -> Self {
        Self { code, records: Vec::new(), authority: Vec::new() }
    }
}

/// Returns `true` if iterating or validating resolvers request this record type for top-level domains.
fn is_tld_record_type(kind: RecordType) -> bool {
    matches!(kind, RecordType::NS | RecordType::SOA | RecordType::DS | RecordType::DNSKEY)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use hickory_proto::op::ResponseCode::{NXDomain, NoError, Refused};
    use proptest::prelude::*;
    use shoal_cluster::TaskId;
    use shoal_cluster::address::{Addresses, Block};
    use shoal_cluster::intent::model::service::network::{Port, Protocol, PublishMode};
    use shoal_cluster::plan::names::Names;

    use super::*;
    use crate::{Details, Filters, ServiceDetails};

    const HOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn task(host: u8) -> Addresses {
        Addresses { v4: Some(Ipv4Addr::new(10, 64, 3, host)), v6: Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, host.into()) }
    }

    fn table() -> Table {
        let table = Table::default();
        let only_v6 = Addresses { v4: None, ..task(9) };
        let services = [("web", vec![task(2), task(3)]), ("idle", vec![]), ("new", vec![only_v6])];
        table.replace(&Names {
            services: services.map(|(name, list)| (name.to_string(), list)).into(),
            ..Names::default()
        });

        let port =
            Port { name: "HTTP".into(), protocol: Protocol::Tcp, target: 80, published: 1, mode: PublishMode::Ingress };
        let tasks = vec![(1, TaskId([1; 16]), task(2)), (7, TaskId([7; 16]), task(3))];
        let web =
            ServiceDetails { virtual_address: Some(task(200)), tasks, ports: vec![port], ..ServiceDetails::default() };
        let idle = ServiceDetails { virtual_address: Some(task(201)), ..ServiceDetails::default() };
        let services = [("web".to_owned(), web), ("idle".to_owned(), idle)].into();
        *table.details.write() = Details::new(services, vec![Block { v4: task(0).v4, v6: task(0).v6 }]);
        table
    }

    fn query(name: &str, kind: RecordType) -> Query {
        Query::query(Name::from_ascii(name).expect("a valid name"), kind)
    }

    fn ask(name: &str, kind: RecordType) -> Answer {
        match Zone::default().answer(&table(), HOST, &query(name, kind)) {
            Decision::Answer(answer) => answer,
            Decision::Forward => panic!("{name} was forwarded"),
        }
    }

    /// Returns the response code, the record data in order, and whether the answer includes the SOA record.
    fn summary(name: &str, kind: RecordType) -> (ResponseCode, Vec<String>, bool) {
        let answer = ask(name, kind);
        let soa = answer.authority.first().is_some_and(|record| record.record_type() == RecordType::SOA);
        (answer.code, answer.records.iter().map(|record| record.data.to_string()).collect(), soa)
    }

    #[test]
    fn service_names_return_running_tasks() {
        for name in ["web.shoal.internal.", "tasks.web.shoal.internal.", "web.", "tasks.web.", "WeB.sHoAl.InTeRnAl."] {
            let v4 = vec!["10.64.3.2".to_string(), "10.64.3.3".to_string()];
            assert_eq!(summary(name, RecordType::A), (NoError, v4, false), "{name}");
            assert_eq!(
                summary(name, RecordType::AAAA),
                (NoError, vec!["fd00::2".into(), "fd00::3".into()], false),
                "{name}"
            );
            assert_eq!(summary(name, RecordType::ANY).1.len(), 4, "{name}");
        }
    }

    #[test]
    fn tasks_get_the_virtual_address() {
        let table = table();
        let client = IpAddr::V4(Ipv4Addr::new(10, 64, 3, 9));
        table.scopes.set_client(client, Some("idle"));
        let answers = |client, name: &str, kind| {
            let Decision::Answer(answer) = Zone::default().answer(&table, client, &query(name, kind)) else {
                panic!("{name} was forwarded")
            };
            answer.records.iter().map(|record| record.data.to_string()).collect::<Vec<_>>()
        };

        assert_eq!(answers(client, "web.", RecordType::A), ["10.64.3.200"]);
        assert_eq!(answers(client, "web.shoal.internal.", RecordType::ANY), ["10.64.3.200", "fd00::c8"]);
        assert_eq!(answers(client, "tasks.web.", RecordType::A).len(), 2);
        assert_eq!(answers(HOST, "web.", RecordType::A).len(), 2, "other clients may not route through this host");
        assert_eq!(answers(client, "idle.", RecordType::A), ["10.64.3.201"], "the service needs no task");
        assert_eq!(answers(client, "tasks.idle.", RecordType::A), [""; 0]);
        assert_eq!(answers(client, "new.", RecordType::AAAA), ["fd00::9"], "this service has no virtual address");
    }

    #[test]
    fn withheld_addresses_are_left_out_of_every_name() {
        let table = table();
        let client = IpAddr::V4(Ipv4Addr::new(10, 64, 3, 9));
        table.scopes.set_client(client, Some("idle"));
        let withheld = [task(2).v6.into(), task(200).v6.into(), [10, 64, 3, 3].into()].into();
        table.scopes.set_filters(Filters { withheld, ..Filters::default() });

        for (name, kind, data) in [
            ("web.", RecordType::A, "10.64.3.200"),
            ("web.", RecordType::AAAA, ""),
            ("web.shoal.internal.", RecordType::AAAA, ""),
            ("tasks.web.", RecordType::ANY, "10.64.3.2,fd00::3"),
            ("1.web.", RecordType::AAAA, ""),
            (&format!("web.7.{}.", TaskId([7; 16])), RecordType::A, ""),
        ] {
            let Decision::Answer(answer) = Zone::default().answer(&table, client, &query(name, kind)) else {
                panic!("{name} was forwarded")
            };
            let records: Vec<String> = answer.records.iter().map(|record| record.data.to_string()).collect();
            assert_eq!((answer.code, records.join(",").as_str()), (NoError, data), "{name} {kind}");
        }
    }

    #[test]
    fn slot_srv_and_ptr_records_resolve() {
        let container_name = format!("web.7.{}.", TaskId([7; 16]));
        let v6 = Name::from(task(3).v6).to_string();

        for (name, kind, code, data) in [
            ("7.web.", RecordType::A, NoError, "10.64.3.3"),
            ("1.web.shoal.internal.", RecordType::AAAA, NoError, "fd00::2"),
            (&container_name, RecordType::A, NoError, "10.64.3.3"),
            ("2.web.", RecordType::A, NoError, ""),
            ("_http._tcp.web.", RecordType::SRV, NoError, "0 1 80 1.web.shoal.internal.,0 1 80 7.web.shoal.internal."),
            ("tasks.web.", RecordType::SRV, NoError, "0 1 80 1.web.shoal.internal.,0 1 80 7.web.shoal.internal."),
            ("_53._udp.web.", RecordType::SRV, NoError, "0 1 53 1.web.shoal.internal.,0 1 53 7.web.shoal.internal."),
            ("_http._udp.web.", RecordType::SRV, NoError, ""),
            ("_tcp.web.shoal.internal.", RecordType::A, NoError, ""),
            ("2.3.64.10.in-addr.arpa.", RecordType::PTR, NoError, "1.web.shoal.internal."),
            (&v6, RecordType::PTR, NoError, "7.web.shoal.internal."),
            ("200.3.64.10.in-addr.arpa.", RecordType::PTR, NoError, "web.shoal.internal."),
            ("99.3.64.10.in-addr.arpa.", RecordType::PTR, NXDomain, ""),
        ] {
            let (found_code, records, _) = summary(name, kind);
            assert_eq!((found_code, records.join(",").as_str()), (code, data), "{name}");
        }
    }

    #[test]
    fn answer_preserves_query_case() {
        assert_eq!(ask("WeB.shoal.internal.", RecordType::A).records[0].name.to_string(), "WeB.shoal.internal.");
    }

    #[test]
    fn service_without_tasks_has_no_data() {
        assert_eq!(summary("idle.shoal.internal.", RecordType::A), (NoError, vec![], true));
        assert_eq!(summary("idle.", RecordType::A), (NoError, vec![], false));
    }

    #[test]
    fn ipv6_only_task_has_no_a_record() {
        assert_eq!(summary("new.shoal.internal.", RecordType::A), (NoError, vec![], true));
        assert_eq!(summary("new.shoal.internal.", RecordType::AAAA), (NoError, vec!["fd00::9".into()], false));
    }

    #[test]
    fn unknown_names_get_nxdomain() {
        for name in [
            "nope.shoal.internal.",
            "tasks.nope.shoal.internal.",
            "a.web.shoal.internal.",
            "a.tasks.web.shoal.internal.",
        ] {
            assert_eq!(summary(name, RecordType::A), (NXDomain, vec![], true), "{name}");
        }
        assert_eq!(summary("nope.", RecordType::A), (NXDomain, vec![], false));
    }

    #[test]
    fn other_record_types_have_no_data() {
        for name in ["web.shoal.internal.", "tasks.shoal.internal.", "ns.shoal.internal.", "shoal.internal."] {
            assert_eq!(summary(name, RecordType::TXT), (NoError, vec![], true), "{name}");
        }
    }

    #[test]
    fn service_can_be_named_tasks() {
        let table = Table::default();
        table.replace(&Names { services: [("tasks".to_string(), vec![task(4)])].into(), ..Names::default() });
        for name in ["tasks.shoal.internal.", "tasks.tasks.shoal.internal.", "tasks."] {
            let Decision::Answer(answer) = Zone::default().answer(&table, HOST, &query(name, RecordType::A)) else {
                panic!("{name} was forwarded")
            };
            assert_eq!(answer.records.len(), 1, "{name}");
        }
    }

    #[test]
    fn dnssec_queries_for_tlds_are_forwarded() {
        let ask = |name: &str, kind| Zone::default().answer(&table(), HOST, &query(name, kind));
        assert_eq!(ask("com.", RecordType::DS), Decision::Forward);
        assert_ne!(ask("com.", RecordType::A), Decision::Forward);
        assert_eq!(summary("internal.", RecordType::A).0, NoError, "the zone is below this name");
    }

    #[test]
    fn apex_has_soa_and_ns() {
        assert_eq!(ask("shoal.internal.", RecordType::SOA).records[0].record_type(), RecordType::SOA);
        assert_eq!(summary("shoal.internal.", RecordType::NS).1, ["ns.shoal.internal."]);
    }

    #[test]
    fn other_classes_and_zone_transfers_are_refused() {
        let mut query = query("web.shoal.internal.", RecordType::TXT);
        query.query_class = DNSClass::CH;

        let chaos = Zone::default().answer(&table(), HOST, &query);
        assert_eq!(chaos, Decision::Answer(Answer::error(ResponseCode::Refused)));
        assert_eq!(ask("shoal.internal.", RecordType::AXFR).code, Refused);
    }

    #[test]
    fn external_names_are_forwarded() {
        for name in [
            "example.com.",
            ".",
            "xshoal.internal.",
            "web.shoal.internal.com.",
            "internal.example.",
            "163.com.",
            "1.4.64.10.in-addr.arpa.",
        ] {
            assert_eq!(
                Zone::default().answer(&table(), HOST, &query(name, RecordType::A)),
                Decision::Forward,
                "{name}"
            );
        }
    }

    #[test]
    fn huge_service_returns_rotating_subset() {
        let table = Table::default();
        let address = |host: u16| Addresses { v4: None, v6: Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, host) };
        let all = (0..2 * ANSWER_ADDRESSES_MAX as u16).map(address).collect();
        table.replace(&Names { services: [("web".to_string(), all)].into(), ..Names::default() });

        let first = |_| match Zone::default().answer(&table, HOST, &query("web.", RecordType::AAAA)) {
            Decision::Answer(answer) => (answer.records.len(), answer.records[0].data.clone()),
            Decision::Forward => panic!("the query was forwarded"),
        };

        let [one, two] = [0, 1].map(first);
        assert_eq!((one.0, two.0), (ANSWER_ADDRESSES_MAX, ANSWER_ADDRESSES_MAX));
        assert_ne!(one.1, two.1);
    }

    proptest! {
        /// Compares the response code with a simple model that matches on the labels as text.
        #[test]
        fn response_code_matches_simple_model(
            labels in proptest::collection::vec("web|idle|new|tasks|ns|nope|shoal|internal|com|[a-z]{1,5}", 0..5),
            in_zone in any::<bool>(),
        ) {
            let mut labels: Vec<&str> = labels.iter().map(String::as_str).collect();
            if in_zone {
                labels.extend(["shoal", "internal"]);
            }
            let query = query(&format!("{}.", labels.join(".")), RecordType::A);

            let known = |name: &str| ["web", "idle", "new"].contains(&name);
            let expected = match labels.as_slice() {
                ["shoal", "internal"] => Some(NoError),
                ["tasks" | "ns", "shoal", "internal"] => Some(NoError),
                ["internal"] => Some(NoError),
                [service, "shoal", "internal"] | ["tasks", service, "shoal", "internal"] | [service] => {
                    Some(if known(service) { NoError } else { NXDomain })
                }
                [.., "shoal", "internal"] => Some(NXDomain),
                ["tasks", service] => Some(if known(service) { NoError } else { NXDomain }),
                _ => None,
            };

            let found = match Zone::default().answer(&table(), HOST, &query) {
                Decision::Answer(answer) => Some(answer.code),
                Decision::Forward => None,
            };
            prop_assert_eq!(found, expected);
        }
    }
}
