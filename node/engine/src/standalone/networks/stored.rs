//! The file of a local network. Fields may be added, but not renamed or removed.

use std::collections::HashMap;

use bollard::models;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Stored {
    pub(super) created_ms: u64,
    pub(super) network: Network,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Network {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) created: String,
    pub(super) scope: String,
    pub(super) driver: String,
    #[serde(rename = "EnableIPv4")]
    pub(super) enable_ipv4: bool,
    #[serde(rename = "EnableIPv6")]
    pub(super) enable_ipv6: bool,
    #[serde(rename = "IPAM")]
    pub(super) ipam: Ipam,
    pub(super) internal: bool,
    pub(super) attachable: bool,
    pub(super) ingress: bool,
    pub(super) config_only: bool,
    pub(super) options: HashMap<String, String>,
    pub(super) labels: HashMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Ipam {
    pub(super) driver: String,
    pub(super) config: Vec<IpamConfig>,
    pub(super) options: Option<HashMap<String, String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct IpamConfig {
    subnet: Option<String>,
    #[serde(rename = "IPRange")]
    ip_range: Option<String>,
    gateway: Option<String>,
    auxiliary_addresses: Option<HashMap<String, String>>,
}

impl Network {
    /// Returns the network in the format of Docker's API.
    pub(super) fn show(&self) -> models::Network {
        let network = self.clone();
        let config = Some(network.ipam.config.iter().map(IpamConfig::show).collect());

        models::Network {
            id: Some(network.id),
            name: Some(network.name),
            created: Some(network.created),
            scope: Some(network.scope),
            driver: Some(network.driver),
            enable_ipv4: Some(network.enable_ipv4),
            enable_ipv6: Some(network.enable_ipv6),
            ipam: Some(models::Ipam { driver: Some(network.ipam.driver), config, options: network.ipam.options }),
            internal: Some(network.internal),
            attachable: Some(network.attachable),
            ingress: Some(network.ingress),
            config_only: Some(network.config_only),
            options: Some(network.options),
            labels: Some(network.labels),
            ..models::Network::default()
        }
    }
}

impl IpamConfig {
    pub(super) fn show(&self) -> models::IpamConfig {
        let Self { subnet, ip_range, gateway, auxiliary_addresses } = self.clone();
        models::IpamConfig { subnet, ip_range, gateway, auxiliary_addresses }
    }
}

impl From<models::IpamConfig> for IpamConfig {
    fn from(config: models::IpamConfig) -> Self {
        let models::IpamConfig { subnet, ip_range, gateway, auxiliary_addresses } = config;
        Self { subnet, ip_range, gateway, auxiliary_addresses }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn file_of_release_0_2_is_read_and_written() {
        let file: Value = serde_json::from_str(include_str!("../testdata/network.json")).unwrap();
        let stored: Stored = serde_json::from_value(file.clone()).unwrap();

        assert_eq!(json!(stored), file);
        assert_eq!(json!(stored.network.show()), file["network"]);
    }
}
