//! Defines which cluster names exist and which records they have. See `docs/guides/services.md#service-discovery`.
//!
//! A task cannot resolve a service unless they share a network.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hickory_proto::rr::rdata::{PTR, SRV};
use hickory_proto::rr::{Name, RData, RecordType};
use shoal_cluster::TaskId;
use shoal_cluster::address::Addresses;
use shoal_cluster::intent::model::service::network::{Port, Protocol, split_port_name};
use shoal_cluster::plan::names::ZONE;
use smallvec::SmallVec;

use crate::answer::ANSWER_ADDRESSES_MAX;
use crate::containers::Question;
use crate::details::ServiceDetails;
use crate::scopes::Scope;
use crate::table::{Family, Table};

/// The context of one query.
#[derive(Clone, Copy)]
pub(crate) struct Lookup<'a> {
    pub(crate) table: &'a Table,
    pub(crate) scope: Scope<'a>,
    pub(crate) kind: RecordType,
}

impl Lookup<'_> {
    /// Returns the records of a name, or `None` if it does not exist. `labels` are lowercase and exclude the zone.
    ///
    /// All names of services come before host names, so that a host name cannot take over a service's clients.
    /// Containers on cluster networks come last for the same reason. A container's local networks come first.
    pub(crate) fn records(&self, name: &Name, labels: &[&str]) -> Option<Vec<RData>> {
        let question = Question { name, labels, kind: self.kind };
        if let Some(records) = self.table.containers.read().on_local_networks(self.scope.client, question) {
            return Some(records);
        }

        let networks = self.table.scopes.networks(self.scope.client);
        let in_networks = networks.iter().filter_map(|network| {
            let scope = Scope { client: self.scope.client, network: Some(network) };
            Some((Lookup { table: self.table, scope, kind: self.kind }, without_suffix(labels, network)?))
        });
        let readings: Vec<_> = [(*self, labels)].into_iter().chain(in_networks).collect();

        let of_service = readings.iter().find_map(|(lookup, labels)| lookup.service_records(name, labels));
        let of_alias = || readings.iter().find_map(|(lookup, labels)| lookup.dotted_alias_records(labels));
        of_service
            .or_else(of_alias)
            .or_else(|| readings.iter().find_map(|(lookup, labels)| lookup.host_records(labels)))
            .or_else(|| self.table.containers.read().on_cluster_networks(&networks, question))
    }

    /// Returns the addresses behind an alias with dots. The alias may also be a public name, so its other records,
    /// such as MX, are left to the upstream resolvers.
    fn dotted_alias_records(&self, labels: &[&str]) -> Option<Vec<RData>> {
        if labels.len() < 2 || self.families().is_empty() {
            return None;
        }

        let name = labels.join(".");
        self.service_addresses(&name, false).or_else(|| self.service_addresses(name.strip_prefix("tasks.")?, true))
    }

    fn service_addresses(&self, service: &str, of_tasks: bool) -> Option<Vec<RData>> {
        let found = self.table.find(self.scope, service, of_tasks)?;
        let mut records = Vec::new();
        for family in self.families() {
            found.for_each_address(*family, |address| records.push(address.into()));
        }
        Some(records)
    }

    fn service_records(&self, name: &Name, labels: &[&str]) -> Option<Vec<RData>> {
        match *labels {
            [service] | ["tasks", service] if self.kind == RecordType::SRV => self.srv_records(service, None, |_| true),
            [service] | ["tasks", service] => self.service_addresses(service, labels.len() > 1),
            ["_tcp" | "_udp", service] => self.srv_records(service, None, |_| false),
            [port, over @ ("_tcp" | "_udp"), service] => {
                let port = port.strip_prefix('_')?;
                let protocol = if over == "_tcp" { Protocol::Tcp } else { Protocol::Udp };
                self.srv_records(service, port.parse().ok(), |published| {
                    published.protocol == protocol && split_port_name(&published.name).0.eq_ignore_ascii_case(port)
                })
            }
            [.., "in-addr" | "ip6", "arpa"] => self.ptr_records(reversed(name)?),
            [slot, service] => {
                let slot = slot.parse().ok()?;
                self.tasks(service, |other, _| other == slot)
            }
            // Swarm's container name, `SERVICE.SLOT.ID`. The length check keeps ordinary domains from matching.
            [service, _, id] if id.len() > 20 => self.tasks(service, |_, other| other.to_string() == id),
            _ => None,
        }
    }

    /// Returns the addresses of the tasks that have this host name. Starting tasks count only if none is healthy.
    fn host_records(&self, labels: &[&str]) -> Option<Vec<RData>> {
        // A host name with dots may also be a public name, whose other records, such as MX, must still resolve.
        if labels.len() > 1 && self.families().is_empty() || !self.table.scopes.is_task(self.scope.client) {
            return None;
        }

        // Copy the tasks, because the lock of the details must not be held while the scopes are locked.
        let hosts = self.table.details.read().hosts(&labels.join(".")).to_vec();
        let mut services: SmallVec<&str, 4> = hosts.iter().map(|host| host.service.as_str()).collect();
        services.dedup();
        self.table.scopes.retain_visible(self.scope, &mut services);
        if services.is_empty() {
            return None;
        }

        let visible = hosts.iter().filter(|host| services.contains(&host.service.as_str()));
        let any_healthy = visible.clone().any(|host| host.is_healthy);
        let selected = visible.filter(|host| host.is_healthy == any_healthy);
        // Many programs look up their own host name, which gives the task no client.
        for host in selected.clone().filter(|host| host.addresses.iter().all(|address| address != self.scope.client)) {
            self.table.record_revealed(&host.service);
        }
        Some(self.address_records(selected.map(|host| &host.addresses)))
    }

    fn address_records<'a>(&self, tasks: impl Iterator<Item = &'a Addresses>) -> Vec<RData> {
        let filters = self.table.scopes.filters();
        let mut records = Vec::new();
        for task in tasks.take(ANSWER_ADDRESSES_MAX) {
            records.extend(self.families().iter().filter_map(|family| filters.address(*family, task)).map(RData::from));
        }
        records
    }

    fn families(&self) -> &'static [Family] {
        match self.kind {
            RecordType::A => &[Family::V4],
            RecordType::AAAA => &[Family::V6],
            RecordType::ANY => &[Family::V4, Family::V6],
            _ => &[],
        }
    }

    /// Collects the records that `records_of` returns for each service that matches `name`.
    fn for_each_service(
        &self,
        name: &str,
        records_of: impl Fn(&str, &ServiceDetails) -> Vec<RData>,
    ) -> Option<Vec<RData>> {
        self.table.find(self.scope, name, true)?;
        let names = self.table.scopes.services(self.scope, name);
        let details = self.table.details.read();
        Some(names.iter().filter_map(|name| Some(records_of(name, details.services.get(name)?))).flatten().collect())
    }

    /// Returns the addresses of the selected tasks. Starting tasks count only if none is healthy.
    fn tasks(&self, service: &str, is_selected: impl Fn(u32, &TaskId) -> bool) -> Option<Vec<RData>> {
        self.for_each_service(service, |_, details| {
            let is_wanted = |(slot, id, _): &(u32, TaskId, Addresses)| is_selected(*slot, id);
            let tasks = if details.tasks.iter().any(is_wanted) { &details.tasks } else { &details.starting };
            self.address_records(tasks.iter().filter(|task| is_wanted(task)).map(|(.., addresses)| addresses))
        })
    }

    /// Returns an SRV record for each slot and port. The ports are `port` and the selected published ports' targets.
    fn srv_records(&self, service: &str, port: Option<u16>, is_selected: impl Fn(&Port) -> bool) -> Option<Vec<RData>> {
        self.for_each_service(service, |name, details| {
            let ports = details
                .ports
                .iter()
                .filter(|published| is_selected(published))
                .map(|published| published.target)
                .chain(port);
            let ports: BTreeSet<u16> = ports.filter(|_| self.kind == RecordType::SRV).collect();
            let slots: BTreeSet<u32> = details.tasks.iter().map(|(slot, ..)| *slot).collect();

            let pairs = ports.iter().flat_map(|port| slots.iter().map(move |slot| (*port, *slot)));
            let server = |(port, slot)| Some(RData::SRV(SRV::new(0, 1, port, name_of(name, Some(slot))?)));
            pairs.take(ANSWER_ADDRESSES_MAX).filter_map(server).collect()
        })
    }

    fn ptr_records(&self, address: IpAddr) -> Option<Vec<RData>> {
        let (service, slot) = self.table.details.read().owner(address)?.clone();
        let is_visible = self.table.scopes.services(self.scope, &service).contains(&service);
        let name = name_of(&service, slot).filter(|_| is_visible && self.kind == RecordType::PTR);
        Some(name.map(|name| RData::PTR(PTR(name))).into_iter().collect())
    }
}

/// Returns the labels before the name of a network, which may itself contain dots.
pub(crate) fn without_suffix<'a>(labels: &'a [&'a str], network: &str) -> Option<&'a [&'a str]> {
    let (rest, suffix) = labels.split_at(labels.len().checked_sub(network.split('.').count())?);
    let matches = suffix.iter().zip(network.split('.')).all(|(label, part)| label.eq_ignore_ascii_case(part));
    (matches && !rest.is_empty()).then_some(rest)
}

/// Returns the address that a reverse lookup name stands for.
pub(crate) fn reversed(name: &Name) -> Option<IpAddr> {
    name.parse_arpa_name().ok().filter(|net| net.prefix_len() == net.max_prefix_len()).map(|net| net.addr())
}

fn name_of(service: &str, slot: Option<u32>) -> Option<Name> {
    let slot = slot.map(|slot| slot.to_string());
    Name::from_labels(slot.as_deref().into_iter().chain([service]).chain(ZONE.split('.')).map(str::as_bytes)).ok()
}

#[cfg(test)]
mod tests;
