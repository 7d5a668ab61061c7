//! Which names there are, and what each says. See `docs/services.md#names`.
//!
//! Input: the labels of a name without the zone, and who asks. Output: its records of one type, if it exists. A task
//! finds nothing of a service with which it shares no network.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hickory_proto::rr::rdata::{PTR, SRV};
use hickory_proto::rr::{Name, RData, RecordType};
use shoal_cluster::TaskId;
use shoal_cluster::intent::model::service::network::{Port, Protocol};
use shoal_cluster::plan::names::ZONE;

use crate::answer::ANSWER_ADDRESSES_MAX;
use crate::details::ServiceDetails;
use crate::table::{Family, Table};

/// One question.
pub(crate) struct Lookup<'a> {
    pub(crate) table: &'a Table,
    pub(crate) client: IpAddr,
    pub(crate) kind: RecordType,
}

impl Lookup<'_> {
    /// Returns the records of a name with these labels, in lower case; none if there is no such name.
    pub(crate) fn records(&self, name: &Name, labels: &[&str]) -> Option<Vec<RData>> {
        match *labels {
            [service] | ["tasks", service] if self.kind == RecordType::SRV => self.servers(service, None, |_| true),
            [service] | ["tasks", service] => {
                let (found, mut records) = (self.table.find(self.client, service, labels.len() > 1)?, Vec::new());
                self.families().iter().for_each(|family| found.tell(*family, |address| records.push(address.into())));
                Some(records)
            }
            ["_tcp" | "_udp", service] => self.servers(service, None, |_| false),
            [port, over @ ("_tcp" | "_udp"), service] => {
                let (port, over) =
                    (port.strip_prefix('_')?, if over == "_tcp" { Protocol::Tcp } else { Protocol::Udp });
                self.servers(service, port.parse().ok(), |one| {
                    one.protocol == over && one.name.eq_ignore_ascii_case(port)
                })
            }
            [.., "in-addr" | "ip6", "arpa"] => self.owner(reversed(name)?),
            [slot, service] => {
                let slot = slot.parse().ok()?;
                self.tasks(service, |other, _| other == slot)
            }
            // As Swarm calls a container. Any domain of the world may look like that.
            [service, _, id] if id.len() > 20 => self.tasks(service, |_, other| other.to_string() == id),
            _ => None,
        }
    }

    fn families(&self) -> &'static [Family] {
        match self.kind {
            RecordType::A => &[Family::V4],
            RecordType::AAAA => &[Family::V6],
            RecordType::ANY => &[Family::V4, Family::V6],
            _ => &[],
        }
    }

    /// Returns the records that `of` makes of each service that this name means.
    fn of_each(&self, name: &str, of: impl Fn(&str, &ServiceDetails) -> Vec<RData>) -> Option<Vec<RData>> {
        self.table.find(self.client, name, true)?;
        let names = self.table.scopes.services(self.client, name);
        let details = self.table.details.read();
        Some(names.iter().filter_map(|name| Some(of(name, details.services.get(name)?))).flatten().collect())
    }

    fn tasks(&self, service: &str, is_meant: impl Fn(u32, &TaskId) -> bool) -> Option<Vec<RData>> {
        self.of_each(service, |_, details| {
            let meant = details.tasks.iter().filter(|(slot, id, _)| is_meant(*slot, id));
            meant
                .flat_map(|(.., task)| self.families().iter().filter_map(|family| family.of(task)))
                .map(RData::from)
                .collect()
        })
    }

    /// Returns each slot with this port, and with the tasks' own of the published ones that are meant.
    fn servers(&self, service: &str, port: Option<u16>, is_meant: impl Fn(&Port) -> bool) -> Option<Vec<RData>> {
        self.of_each(service, |name, details| {
            let ports = details.ports.iter().filter(|one| is_meant(one)).map(|one| one.target).chain(port);
            let ports: BTreeSet<u16> = ports.filter(|_| self.kind == RecordType::SRV).collect();
            let slots: BTreeSet<u32> = details.tasks.iter().map(|(slot, ..)| *slot).collect();
            let pairs = ports.iter().flat_map(|port| slots.iter().map(move |slot| (*port, *slot)));
            let server = |(port, slot)| Some(RData::SRV(SRV::new(0, 1, port, name_of(name, Some(slot))?)));
            pairs.take(ANSWER_ADDRESSES_MAX).filter_map(server).collect()
        })
    }

    fn owner(&self, address: IpAddr) -> Option<Vec<RData>> {
        let (service, slot) = self.table.details.read().owner(address)?.clone();
        let is_seen = self.table.scopes.services(self.client, &service).contains(&service);
        let name = name_of(&service, slot).filter(|_| is_seen && self.kind == RecordType::PTR);
        Some(name.map(|name| RData::PTR(PTR(name))).into_iter().collect())
    }
}

/// Returns the address that a name under `arpa` stands for.
pub(crate) fn reversed(name: &Name) -> Option<IpAddr> {
    name.parse_arpa_name().ok().filter(|net| net.prefix_len() == net.max_prefix_len()).map(|net| net.addr())
}

fn name_of(service: &str, slot: Option<u32>) -> Option<Name> {
    let slot = slot.map(|slot| slot.to_string());
    Name::from_labels(slot.as_deref().into_iter().chain([service]).chain(ZONE.split('.')).map(str::as_bytes)).ok()
}
