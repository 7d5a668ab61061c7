//! Answers to questions about names of the shoal. Pure: a question and the table in, records out.
//!
//! Which names there are is in [`crate::lookup`]. Other bare labels and `tasks.` before them do not exist, and are
//! never asked of the host's resolvers, which could only leak them (except for what a validating resolver asks of a
//! top-level domain, such as `DS` of `com`). All else outside the zone is [`Decision::Forward`]. Negative answers
//! follow RFC 2308: they carry the SOA when the name is in the zone.

use std::net::IpAddr;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{NS, SOA};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};

use shoal_cluster::plan::names::ZONE;

use crate::lookup::{Lookup, reversed};
use crate::table::Table;

/// Seconds that a client may keep an answer, positive or negative. One second: a name must not outlive a dead task
/// by more than its detection, and asking again costs a tenth of a millisecond on the same machine.
pub(crate) const TTL_SECONDS: u32 = 1;
/// Addresses in one answer at most, so that the longest answer fits a TCP message (65,535 bytes) in both families.
/// A larger service shows another window of them each time, as its addresses rotate.
pub(crate) const ANSWER_ADDRESSES_MAX: usize = 1_000;
/// Seconds that a secondary would wait between refreshes, retries and until expiry; there are no secondaries.
const SOA_TIMES_SECONDS: [i32; 3] = [60, 10, 3600];

/// How a question is handled.
#[derive(Debug, PartialEq)]
pub(crate) enum Decision {
    /// The name is in the shoal: this is the answer.
    Answer(Answer),
    /// The name is outside the shoal: the question goes to the host's resolvers.
    Forward,
}

/// An answer with authority.
#[derive(Debug, PartialEq)]
pub(crate) struct Answer {
    /// The response code.
    pub(crate) code: ResponseCode,
    /// The records of the answer section.
    pub(crate) records: Vec<Record>,
    /// The SOA of the authority section, in negative answers about the zone; else nothing.
    pub(crate) authority: Vec<Record>,
}

/// Answers questions about one zone.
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
    /// Decides on a question of `client` for records of type `kind` and class `class` of `name`.
    pub(crate) fn answer(
        &self,
        table: &Table,
        client: IpAddr,
        (name, kind, class): (&Name, RecordType, DNSClass),
    ) -> Decision {
        if class != DNSClass::IN || matches!(kind, RecordType::AXFR | RecordType::IXFR) {
            return Decision::Answer(Answer::error(ResponseCode::Refused));
        }
        let in_zone = self.apex.zone_of(name);
        let own = name.iter().take(name.iter().len() - if in_zone { self.apex.iter().len() } else { 0 });
        let labels: Vec<String> = own.map(|label| String::from_utf8_lossy(label).to_ascii_lowercase()).collect();
        let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
        let found = Lookup { table, client, kind }.records(name, &labels);
        let code = match (found, &labels[..], in_zone) {
            (Some(found), ..) if !found.is_empty() => {
                let records =
                    found.into_iter().map(|data| Record::from_rdata(name.clone(), TTL_SECONDS, data)).collect();
                return Decision::Answer(Answer { code: ResponseCode::NoError, records, authority: Vec::new() });
            }
            (None, [], true) => return Decision::Answer(self.apex_answer(kind, table.serial())),
            (None, [_], false) if of_top_level_domains(kind) => return Decision::Forward,
            // A name exists if there are names under it.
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

    /// Returns an answer that says there is nothing, with the SOA if the name is in the zone.
    fn negative(&self, code: ResponseCode, serial: u32, in_zone: bool) -> Answer {
        Answer { code, records: Vec::new(), authority: in_zone.then(|| self.soa(serial)).into_iter().collect() }
    }

    fn soa(&self, serial: u32) -> Record {
        let [refresh, retry, expire] = SOA_TIMES_SECONDS;
        let contact = self.apex.prepend_label("hostmaster").unwrap_or_else(|_| self.apex.clone());
        let data = SOA::new(self.server(), contact, serial, refresh, retry, expire, TTL_SECONDS);
        Record::from_rdata(self.apex.clone(), TTL_SECONDS, RData::SOA(data))
    }

    /// Returns the name under which the zone names its server: every node is one.
    fn server(&self) -> Name {
        self.apex.prepend_label("ns").unwrap_or_else(|_| self.apex.clone())
    }
}

impl Answer {
    /// Returns an answer that says only `code`.
    pub(crate) fn error(code: ResponseCode) -> Self {
        Self { code, records: Vec::new(), authority: Vec::new() }
    }
}

/// Returns `true` if records of this kind are asked of top-level domains by resolvers that walk or validate the tree.
fn of_top_level_domains(kind: RecordType) -> bool {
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
    use crate::{Details, ServiceDetails};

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
        let web = ServiceDetails { virtual_address: Some(task(200)), tasks, ports: vec![port] };
        let idle = ServiceDetails { virtual_address: Some(task(201)), ..ServiceDetails::default() };
        let services = [("web".to_owned(), web), ("idle".to_owned(), idle)].into();
        *table.details.write() = Details::new(services, vec![Block { v4: task(0).v4, v6: task(0).v6 }]);
        table
    }

    fn ask(name: &str, kind: RecordType) -> Answer {
        match Zone::default().answer(&table(), HOST, (&Name::from_ascii(name).expect("name"), kind, DNSClass::IN)) {
            Decision::Answer(answer) => answer,
            Decision::Forward => panic!("{name} taken for foreign"),
        }
    }

    /// What an answer says: its code, its addresses in order, and whether the SOA came along.
    fn says(name: &str, kind: RecordType) -> (ResponseCode, Vec<String>, bool) {
        let answer = ask(name, kind);
        let soa = answer.authority.first().is_some_and(|record| record.record_type() == RecordType::SOA);
        (answer.code, answer.records.iter().map(|record| record.data.to_string()).collect(), soa)
    }

    #[test]
    fn all_names_of_a_service_answer_with_its_running_tasks() {
        for name in ["web.shoal.internal.", "tasks.web.shoal.internal.", "web.", "tasks.web.", "WeB.sHoAl.InTeRnAl."] {
            let v4 = vec!["10.64.3.2".to_string(), "10.64.3.3".to_string()];
            assert_eq!(says(name, RecordType::A), (NoError, v4, false), "{name}");
            assert_eq!(
                says(name, RecordType::AAAA),
                (NoError, vec!["fd00::2".into(), "fd00::3".into()], false),
                "{name}"
            );
            assert_eq!(says(name, RecordType::ANY).1.len(), 4, "{name}");
        }
    }

    #[test]
    fn a_task_gets_the_address_that_stands_for_all_and_finds_them_by_tasks() {
        let (table, client) = (table(), IpAddr::V4(Ipv4Addr::new(10, 64, 3, 9)));
        table.scopes.set_client(client, Some("idle"));
        let answers = |client, name: &str, kind| {
            let question = (&Name::from_ascii(name).expect("name"), kind, DNSClass::IN);
            let Decision::Answer(answer) = Zone::default().answer(&table, client, question) else { panic!("foreign") };
            answer.records.iter().map(|record| record.data.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(answers(client, "web.", RecordType::A), ["10.64.3.200"]);
        assert_eq!(answers(client, "web.shoal.internal.", RecordType::ANY), ["10.64.3.200", "fd00::c8"]);
        assert_eq!(answers(client, "tasks.web.", RecordType::A).len(), 2);
        assert_eq!(answers(HOST, "web.", RecordType::A).len(), 2, "packets of others may not pass this host");
        assert_eq!(answers(client, "idle.", RecordType::A), [""; 0], "nothing stands for no task");
        assert_eq!(answers(client, "new.", RecordType::AAAA), ["fd00::9"], "it has none");
    }

    #[test]
    fn slots_ports_and_addresses_have_names() {
        let (swarms, v6) = (format!("web.7.{}.", TaskId([7; 16])), Name::from(task(3).v6).to_string());
        for (name, kind, code, data) in [
            ("7.web.", RecordType::A, NoError, "10.64.3.3"),
            ("1.web.shoal.internal.", RecordType::AAAA, NoError, "fd00::2"),
            (&swarms, RecordType::A, NoError, "10.64.3.3"),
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
            let said = says(name, kind);
            assert_eq!((said.0, said.1.join(",").as_str()), (code, data), "{name}");
        }
    }

    #[test]
    fn the_owner_of_the_records_is_spelled_as_it_was_asked() {
        assert_eq!(ask("WeB.shoal.internal.", RecordType::A).records[0].name.to_string(), "WeB.shoal.internal.");
    }

    #[test]
    fn a_service_with_none_running_exists_but_has_no_data() {
        assert_eq!(says("idle.shoal.internal.", RecordType::A), (NoError, vec![], true));
        assert_eq!(says("idle.", RecordType::A), (NoError, vec![], false));
    }

    #[test]
    fn a_task_without_an_ipv4_address_yet_answers_only_ipv6() {
        assert_eq!(says("new.shoal.internal.", RecordType::A), (NoError, vec![], true));
        assert_eq!(says("new.shoal.internal.", RecordType::AAAA), (NoError, vec!["fd00::9".into()], false));
    }

    #[test]
    fn unknown_names_of_the_zone_do_not_exist() {
        for name in [
            "nope.shoal.internal.",
            "tasks.nope.shoal.internal.",
            "a.web.shoal.internal.",
            "a.tasks.web.shoal.internal.",
        ] {
            assert_eq!(says(name, RecordType::A), (NXDomain, vec![], true), "{name}");
        }
        assert_eq!(says("nope.", RecordType::A), (NXDomain, vec![], false));
    }

    #[test]
    fn another_type_of_an_existing_name_is_no_data() {
        for name in ["web.shoal.internal.", "tasks.shoal.internal.", "ns.shoal.internal.", "shoal.internal."] {
            assert_eq!(says(name, RecordType::TXT), (NoError, vec![], true), "{name}");
        }
    }

    #[test]
    fn a_service_may_be_called_like_a_name_of_the_zone() {
        let table = Table::default();
        table.replace(&Names { services: [("tasks".to_string(), vec![task(4)])].into(), ..Names::default() });
        for name in ["tasks.shoal.internal.", "tasks.tasks.shoal.internal.", "tasks."] {
            let name = Name::from_ascii(name).expect("name");
            let Decision::Answer(answer) = Zone::default().answer(&table, HOST, (&name, RecordType::A, DNSClass::IN))
            else {
                panic!("foreign")
            };
            assert_eq!(answer.records.len(), 1, "{name}");
        }
    }

    #[test]
    fn a_validating_resolver_may_ask_for_the_keys_of_a_top_level_domain() {
        let ask = |name: &str, kind| {
            Zone::default().answer(&table(), HOST, (&Name::from_ascii(name).expect("name"), kind, DNSClass::IN))
        };
        assert_eq!(ask("com.", RecordType::DS), Decision::Forward);
        assert_ne!(ask("com.", RecordType::A), Decision::Forward);
        assert_eq!(says("internal.", RecordType::A).0, NoError, "the zone lies under it");
    }

    #[test]
    fn the_apex_has_soa_and_ns() {
        assert_eq!(ask("shoal.internal.", RecordType::SOA).records[0].record_type(), RecordType::SOA);
        assert_eq!(says("shoal.internal.", RecordType::NS).1, ["ns.shoal.internal."]);
    }

    #[test]
    fn other_classes_and_zone_transfers_are_refused() {
        let name = Name::from_ascii("web.shoal.internal.").expect("name");
        let chaos = Zone::default().answer(&table(), HOST, (&name, RecordType::TXT, DNSClass::CH));
        assert_eq!(chaos, Decision::Answer(Answer::error(ResponseCode::Refused)));
        assert_eq!(ask("shoal.internal.", RecordType::AXFR).code, Refused);
    }

    #[test]
    fn names_outside_the_shoal_are_foreign() {
        for name in [
            "example.com.",
            ".",
            "xshoal.internal.",
            "web.shoal.internal.com.",
            "internal.example.",
            "163.com.",
            "1.4.64.10.in-addr.arpa.",
        ] {
            let name = Name::from_ascii(name).expect("name");
            assert_eq!(
                Zone::default().answer(&table(), HOST, (&name, RecordType::A, DNSClass::IN)),
                Decision::Forward,
                "{name}"
            );
        }
    }

    #[test]
    fn a_huge_service_shows_a_window_that_moves() {
        let table = Table::default();
        let address = |host: u16| Addresses { v4: None, v6: Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, host) };
        let all = (0..2 * ANSWER_ADDRESSES_MAX as u16).map(address).collect();
        table.replace(&Names { services: [("web".to_string(), all)].into(), ..Names::default() });
        let first = |_| match Zone::default().answer(
            &table,
            HOST,
            (&Name::from_ascii("web.").expect("name"), RecordType::AAAA, DNSClass::IN),
        ) {
            Decision::Answer(answer) => (answer.records.len(), answer.records[0].data.clone()),
            Decision::Forward => panic!("foreign"),
        };
        let [one, two] = [0, 1].map(first);
        assert_eq!((one.0, two.0), (ANSWER_ADDRESSES_MAX, ANSWER_ADDRESSES_MAX));
        assert_ne!(one.1, two.1);
    }

    proptest! {
        /// The oracle speaks in text: split at dots, look at the tail.
        #[test]
        fn whatever_is_asked_the_code_is_that_of_the_plain_rule(
            labels in proptest::collection::vec("web|idle|new|tasks|ns|nope|shoal|internal|com|[a-z]{1,5}", 0..5),
            in_zone in any::<bool>(),
        ) {
            let mut labels: Vec<&str> = labels.iter().map(String::as_str).collect();
            if in_zone {
                labels.extend(["shoal", "internal"]);
            }
            let name = Name::from_ascii(format!("{}.", labels.join("."))).expect("name");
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
            let found = match Zone::default().answer(&table(), HOST, (&name, RecordType::A, DNSClass::IN)) {
                Decision::Answer(answer) => Some(answer.code),
                Decision::Forward => None,
            };
            prop_assert_eq!(found, expected);
        }
    }
}
