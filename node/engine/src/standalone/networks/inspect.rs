//! Shows the endpoints and ports of containers in Docker's formats.

use std::collections::BTreeMap;

use bollard::models::EndpointIpamConfig;
use serde_json::{Map, Value, json};
use shoal_overlay::local::Link;

use super::endpoint::{Driver, Endpoint};
use super::run::Run;
use super::{BRIDGE, Entry, Networks};

impl Networks {
    /// Returns a container's `NetworkSettings`.
    pub fn settings(&self, id: &str) -> Value {
        let state = self.state.lock();
        let entry = state.entries.get(id);
        let run = entry.and_then(|entry| entry.run.as_ref());
        let pid = entry.and_then(|entry| entry.pid);

        let mut networks = Map::new();
        if let Some(entry) = entry {
            networks.extend(entry.config.endpoints.iter().map(|one| (one.network.name.clone(), entry.show(one))));
        }

        let settings = json!({
            "Bridge": "", "HairpinMode": false, "LinkLocalIPv6Address": "", "LinkLocalIPv6PrefixLen": 0,
            "SecondaryIPAddresses": null, "SecondaryIPv6Addresses": null,
            "SandboxID": pid.map_or("", |_| id),
            "SandboxKey": pid.map(|pid| format!("/proc/{pid}/ns/net")).unwrap_or_default(),
            "Ports": run.map(ports).unwrap_or_default(), "Networks": networks,
        });
        with_addresses(settings, run.and_then(|run| run.link_to(Some(BRIDGE))))
    }

    /// Returns the running containers on the network with this ID, for its `Containers` field.
    pub fn containers_on(&self, network: &str) -> Map<String, Value> {
        let mut containers = Map::new();
        for (entry, run) in self.state.lock().running() {
            let Some(endpoint) = entry.config.endpoints.iter().find(|one| one.network.id == network) else { continue };
            let link = run.interface_of(endpoint).map(|interface| &interface.link);
            let cidr = |is_ipv4| link?.address(is_ipv4).map(|address| format!("{}/{}", address.ip, address.prefix));

            let shown = json!({
                "Name": entry.member.name, "EndpointID": link.map_or("", |link| &link.id),
                "MacAddress": link.map(|link| mac(link.mac)).unwrap_or_default(),
                "IPv4Address": cidr(true).unwrap_or_default(), "IPv6Address": cidr(false).unwrap_or_default(),
            });
            containers.insert(entry.member.id.clone(), shown);
        }
        containers
    }

    /// Returns the name of a running or stopped container that is connected to the named local network.
    pub fn any_member_of(&self, network: &str) -> Option<String> {
        let is_member = |entry: &&Entry| entry.config.on(Driver::Bridge).any(|one| one.network.name == network);
        self.state.lock().entries.values().find(is_member).map(|entry| entry.member.name.clone())
    }

    /// Returns the name of a running container that publishes this port of the host.
    pub fn publisher_of(&self, port: u16, is_udp: bool) -> Option<String> {
        let has_port =
            |run: &Run| run.published.iter().any(|one| one.host.port() == port && one.port.is_udp() == is_udp);
        self.state.lock().running().find(|(_, run)| has_port(run)).map(|(entry, _)| entry.member.name.clone())
    }
}

impl Entry {
    fn show(&self, endpoint: &Endpoint) -> Value {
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

        let shown = json!({
            "NetworkID": endpoint.network.id, "IPAMConfig": Some(ipam).filter(|ipam| *ipam != Default::default()),
            "Links": or_null(endpoint.links.clone()), "Aliases": or_null(aliases),
            "DNSNames": or_null(self.names(endpoint)), "DriverOpts": endpoint.options, "GwPriority": endpoint.priority,
        });
        let mut shown = with_addresses(shown, link);
        if let Some(chosen) = endpoint.mac {
            shown["MacAddress"] = json!(mac(chosen));
        }
        shown
    }
}

/// Adds the fields that describe a link. Without a link they are empty.
fn with_addresses(mut shown: Value, link: Option<&Link>) -> Value {
    shown["EndpointID"] = json!(link.map_or("", |link| &link.id));
    shown["MacAddress"] = json!(link.map(|link| mac(link.mac)).unwrap_or_default());

    for (is_ipv4, [ip, prefix, gateway]) in [
        (true, ["IPAddress", "IPPrefixLen", "Gateway"]),
        (false, ["GlobalIPv6Address", "GlobalIPv6PrefixLen", "IPv6Gateway"]),
    ] {
        let address = link.and_then(|link| link.address(is_ipv4));
        shown[ip] = json!(address.map(|address| address.ip.to_string()).unwrap_or_default());
        shown[prefix] = json!(address.map_or(0, |address| address.prefix));
        shown[gateway] = json!(address.map(|address| address.gateway.to_string()).unwrap_or_default());
    }
    shown
}

/// Returns the bindings of each exposed port. A port that is not published has `None`.
fn ports(run: &Run) -> BTreeMap<String, Option<Vec<Value>>> {
    let exposed = run.requested.exposed.iter().filter(|_| !run.interfaces.is_empty());
    let mut ports: BTreeMap<_, Option<Vec<_>>> = exposed.map(|port| (port.to_string(), None)).collect();

    for published in &run.published {
        let binding = json!({ "HostIp": published.host.ip(), "HostPort": published.host.port().to_string() });
        ports.entry(published.port.to_string()).or_default().get_or_insert_default().push(binding);
    }
    ports
}

fn mac(bytes: [u8; 6]) -> String {
    bytes.map(|byte| format!("{byte:02x}")).join(":")
}
