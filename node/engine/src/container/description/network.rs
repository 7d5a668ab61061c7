//! The `NetworkSettings` of a container, including the fields that only older clients read.

use std::collections::{BTreeMap, HashMap};

use bollard::models::{EndpointIpamConfig, PortSummary};
use serde::Serialize;

use crate::container::config::{PortBinding, PortMap};

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NetworkSettings {
    pub ports: PortMap,
    pub networks: BTreeMap<String, EndpointSettings>,
    #[serde(rename = "SandboxID")]
    pub sandbox_id: String,
    pub sandbox_key: String,
    /// The addresses on the default network `bridge`.
    #[serde(flatten)]
    pub default_addresses: EndpointAddresses,

    // These fields are always empty.
    bridge: String,
    hairpin_mode: bool,
    #[serde(rename = "LinkLocalIPv6Address")]
    link_local_address: String,
    #[serde(rename = "LinkLocalIPv6PrefixLen")]
    link_local_prefix: u8,
    #[serde(rename = "SecondaryIPAddresses")]
    secondary_ipv4_addresses: (),
    #[serde(rename = "SecondaryIPv6Addresses")]
    secondary_ipv6_addresses: (),
}

/// The connection of a container to one network.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct EndpointSettings {
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    #[serde(rename = "IPAMConfig")]
    pub ipam_config: Option<EndpointIpamConfig>,
    pub links: Option<Vec<String>>,
    pub aliases: Option<Vec<String>>,
    #[serde(rename = "DNSNames")]
    pub dns_names: Option<Vec<String>>,
    pub driver_opts: Option<HashMap<String, String>>,
    pub gw_priority: i64,
    #[serde(flatten)]
    pub addresses: EndpointAddresses,
}

/// The addresses of an endpoint. They are empty while its container is not running.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct EndpointAddresses {
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    pub mac_address: String,
    #[serde(rename = "IPAddress")]
    pub ipv4_address: String,
    #[serde(rename = "IPPrefixLen")]
    pub ipv4_prefix: u8,
    #[serde(rename = "Gateway")]
    pub ipv4_gateway: String,
    #[serde(rename = "GlobalIPv6Address")]
    pub ipv6_address: String,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    pub ipv6_prefix: u8,
    #[serde(rename = "IPv6Gateway")]
    pub ipv6_gateway: String,
}

impl NetworkSettings {
    /// Returns the settings of a container without networks and ports. `pid` is its process, if it runs.
    pub fn new(id: &str, pid: Option<i32>) -> Self {
        let Some(pid) = pid else { return Self::default() };
        Self { sandbox_id: id.to_owned(), sandbox_key: format!("/proc/{pid}/ns/net"), ..Self::default() }
    }

    /// Adds a binding to a port such as `80/tcp`.
    pub fn publish(&mut self, port: String, host_ip: String, host_port: String) {
        let binding = PortBinding { host_ip: Some(host_ip), host_port: Some(host_port) };
        self.ports.entry(port).or_default().get_or_insert_default().push(binding);
    }

    pub(super) fn port_list(&self) -> Vec<PortSummary> {
        let mut list = Vec::new();
        for (port, bindings) in &self.ports {
            let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
            let Ok(private_port) = number.parse() else { continue };
            let exposed = PortSummary { private_port, typ: protocol.parse().ok(), ip: None, public_port: None };

            for binding in bindings.iter().flatten() {
                let public_port = binding.host_port.as_ref().and_then(|port| port.parse().ok());
                list.push(PortSummary { ip: binding.host_ip.clone(), public_port, ..exposed });
            }
            if bindings.is_none() {
                list.push(exposed);
            }
        }

        list.sort_by_key(|port| (port.typ, port.private_port));
        list
    }
}
