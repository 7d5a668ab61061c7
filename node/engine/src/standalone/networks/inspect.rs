//! Shows the endpoints and ports of containers in Docker's formats.

use std::collections::BTreeMap;

use bollard::models::{EndpointIpamConfig, EndpointResource, IpamStatus, NetworkStatus};
use shoal_overlay::local::Link;

use super::endpoint::Endpoint;
use super::ports::Published;
use super::run::Run;
use super::{BRIDGE, Entry, Networks};
use crate::container::description::{EndpointAddresses, EndpointSettings, NetworkSettings};

impl Networks {
    pub(crate) fn settings(&self, id: &str) -> NetworkSettings {
        let state = self.state.lock();
        let Some(entry) = state.entries.get(id) else { return NetworkSettings::default() };

        let mut settings = NetworkSettings::new(id, entry.pid);
        for endpoint in &entry.config.endpoints {
            settings.networks.insert(endpoint.network.name.clone(), entry.show(endpoint));
        }

        let Some(run) = &entry.run else { return settings };
        settings.default_addresses = run.link_to(Some(BRIDGE)).map_or_default(show_addresses);
        if !run.interfaces.is_empty() {
            settings.ports.extend(run.requested.exposed.iter().map(|port| (port.to_string(), None)));
        }
        for Published { port, host } in &run.published {
            settings.publish(port.to_string(), host.ip().to_string(), host.port().to_string());
        }
        settings
    }

    /// Returns the running containers on the network with this ID, for its `Containers` field.
    pub fn containers_on(&self, network: &str) -> BTreeMap<String, EndpointResource> {
        let mut containers = BTreeMap::new();
        for (entry, run) in self.state.lock().running() {
            let Some(endpoint) = entry.config.endpoints.iter().find(|one| one.network.id == network) else { continue };
            let link = run.interface_of(endpoint).map(|interface| &interface.link);
            let cidr = |is_ipv4| link?.address(is_ipv4).map(|address| format!("{}/{}", address.ip, address.prefix));

            let shown = EndpointResource {
                name: Some(entry.member.name.clone()),
                endpoint_id: Some(link.map_or_default(|link| link.id.clone())),
                mac_address: Some(link.map_or_default(|link| mac(link.mac))),
                ipv4_address: Some(cidr(true).unwrap_or_default()),
                ipv6_address: Some(cidr(false).unwrap_or_default()),
            };
            containers.insert(entry.member.id.clone(), shown);
        }
        containers
    }

    /// Counts the addresses in each subnet of the network with this ID, if it has a bridge.
    pub fn status(&self, id: &str) -> Option<NetworkStatus> {
        let state = self.state.lock();
        let network = state.networks.values().find(|network| network.id == id)?;
        let links = state.running().filter_map(|(_, run)| run.link_to(Some(&network.name)));
        let assigned = links.flat_map(Link::ips).collect();

        let subnets = network.subnets.iter().map(|subnet| (subnet.network.to_string(), subnet.status(&assigned)));
        Some(NetworkStatus { ipam: Some(IpamStatus { subnets: Some(subnets.collect()) }) })
    }

    /// Returns the name of a running container that publishes this port of the host.
    pub fn publisher_of(&self, port: u16, is_udp: bool) -> Option<String> {
        let has_port =
            |run: &Run| run.published.iter().any(|one| one.host.port() == port && one.port.is_udp() == is_udp);
        self.state.lock().running().find(|(_, run)| has_port(run)).map(|(entry, _)| entry.member.name.clone())
    }
}

impl Entry {
    fn show(&self, endpoint: &Endpoint) -> EndpointSettings {
        let link = self.run.as_ref().and_then(|run| run.interface_of(endpoint)).map(|interface| &interface.link);
        let or_null = |list: Vec<String>| Some(list).filter(|list| !list.is_empty());
        let fixed = |is_ipv4| endpoint.fixed.iter().find(|ip| ip.is_ipv4() == is_ipv4).map(ToString::to_string);
        let ipam = EndpointIpamConfig {
            ipv4_address: fixed(true),
            ipv6_address: fixed(false),
            link_local_ips: or_null(endpoint.link_local.iter().map(ToString::to_string).collect()),
        };

        // Up to API 1.44, the aliases of a running container include its short ID.
        let mut aliases = endpoint.aliases.clone();
        let short_id = format!("{:.12}", self.member.id);
        if link.is_some() && endpoint.network.has_names() && !aliases.contains(&short_id) {
            aliases.push(short_id);
        }

        let mut addresses = link.map_or_default(show_addresses);
        if let (None, Some(chosen)) = (link, endpoint.mac) {
            addresses.mac_address = mac(chosen);
        }

        EndpointSettings {
            network_id: endpoint.network.id.clone(),
            ipam_config: (ipam != EndpointIpamConfig::default()).then_some(ipam),
            links: or_null(endpoint.links.clone()),
            aliases: or_null(aliases),
            dns_names: or_null(self.names(endpoint)),
            driver_opts: endpoint.options.clone(),
            gw_priority: endpoint.priority,
            addresses,
        }
    }
}

fn show_addresses(link: &Link) -> EndpointAddresses {
    let mut shown =
        EndpointAddresses { endpoint_id: link.id.clone(), mac_address: mac(link.mac), ..Default::default() };
    if let Some(address) = link.address(true) {
        shown.ipv4_address = address.ip.to_string();
        shown.ipv4_prefix = address.prefix;
        shown.ipv4_gateway = address.gateway.to_string();
    }
    if let Some(address) = link.address(false) {
        shown.ipv6_address = address.ip.to_string();
        shown.ipv6_prefix = address.prefix;
        shown.ipv6_gateway = address.gateway.to_string();
    }
    shown
}

fn mac(bytes: [u8; 6]) -> String {
    bytes.map(|byte| format!("{byte:02x}")).join(":")
}
