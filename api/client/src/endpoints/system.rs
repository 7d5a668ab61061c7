//! Endpoints for the description of a node, its disk usage and the removal of unused objects.

use bollard::models::{BuildPruneResponse, ContainerPruneResponse, NetworkPruneResponse};
use hyper::header::SERVER;
use serde_json::Value;
use shoal_api::release;

use crate::models::DiskUsage;
use crate::options::Filters;
use crate::{Client, ClientError, Result};

impl Client {
    /// Fails if the node runs the previous release. A command that needs newer endpoints calls this before it writes.
    pub async fn require_current_release(&self) -> Result<()> {
        if self.is_current_release().await? { Ok(()) } else { Err(ClientError::OldNode(self.info().await?.name)) }
    }

    pub(super) async fn is_current_release(&self) -> Result<bool> {
        let response = self.get(&["_ping"]).open().await?;
        let server = response.headers().get(SERVER).and_then(|value| value.to_str().ok());
        Ok(server.and_then(|server| server.strip_prefix("shoal/")).is_some_and(release::is_current))
    }

    /// Returns the description of the node with all fields that it has sent.
    pub async fn info_json(&self) -> Result<Value> {
        self.get(&["info"]).parse().await
    }

    pub async fn disk_usage(&self) -> Result<DiskUsage> {
        self.get(&["system", "df"]).parse_lenient().await
    }

    pub async fn prune_containers(&self, filters: &Filters) -> Result<ContainerPruneResponse> {
        self.post(&["containers", "prune"]).filters(filters).parse().await
    }

    pub async fn prune_networks(&self, filters: &Filters) -> Result<NetworkPruneResponse> {
        self.post(&["networks", "prune"]).filters(filters).parse().await
    }

    pub async fn prune_build_cache(&self, filters: &Filters) -> Result<BuildPruneResponse> {
        self.post(&["build", "prune"]).filters(filters).parse().await
    }
}
