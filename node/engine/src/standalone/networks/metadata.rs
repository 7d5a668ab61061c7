//! Decides which standalone containers may access the cloud provider's metadata service.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::State;
use super::run::Run;
use crate::container::config::ContainerConfig;
use crate::network::policy;
use crate::standalone::Error;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum MetadataAccess {
    Closed,
    Open,
    /// Containers from before 0.6.0 keep the access that they had, because a container's labels cannot be changed.
    #[default]
    OnLocalNetworks,
}

impl MetadataAccess {
    pub(super) fn of(container: &ContainerConfig) -> Result<Self, Error> {
        policy::check(&container.labels).map_err(Error::Invalid)?;
        Ok(if policy::opens_metadata(&container.labels) { Self::Open } else { Self::Closed })
    }

    /// Returns the addresses of a run from which the service may be accessed.
    fn addresses(self, run: &Run) -> impl Iterator<Item = IpAddr> {
        let interfaces = run.interfaces.iter().filter(move |interface| match self {
            Self::Closed => false,
            Self::Open => true,
            Self::OnLocalNetworks => interface.network.is_some(),
        });
        interfaces.flat_map(|interface| interface.link.ips())
    }
}

impl State {
    pub(super) fn metadata_clients(&self) -> BTreeSet<IpAddr> {
        self.running().flat_map(|(entry, run)| entry.config.metadata.addresses(run)).collect()
    }
}
