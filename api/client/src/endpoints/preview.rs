//! Endpoints that run requests on a copy of the cluster's state, and change nothing.

use std::sync::Arc;

use bollard::models::{NodeSpec, ServiceSpec};
use shoal_api::preview::Preview;

use crate::transport::OneConnection;
use crate::{Client, Result};

impl Client {
    /// Returns a client whose requests go to a new copy of the cluster's state, where each sees the earlier writes.
    ///
    /// The copy accepts the requests of a deployment. The node discards it when the last clone of the client is
    /// dropped.
    pub async fn open_preview(&self) -> Result<Self> {
        let connection = self.post(&["shoal", "preview"]).upgrade().await?;
        let transport = OneConnection::new(connection, Arc::clone(&self.transport)).await?;
        Ok(Self { transport: Arc::new(transport), ..self.clone() })
    }

    /// Makes the copy of [`Self::open_preview`] assume that the updates of a stack's services have succeeded.
    pub async fn assume_converged(&self, stack: &str) -> Result<()> {
        self.post(&["shoal", "stacks", stack, "converge"]).send().await
    }

    /// Previews [`Self::update_service`].
    pub async fn preview_update_service(&self, name: &str, version: u64, spec: &ServiceSpec) -> Result<Preview> {
        self.service_update(name, version, spec).previewed().await
    }

    /// Previews [`Self::roll_back_service`].
    pub async fn preview_roll_back_service(
        &self,
        name: &str,
        version: u64,
        spec: &ServiceSpec,
        to: Option<u64>,
    ) -> Result<Preview> {
        self.service_rollback(name, version, spec, to).previewed().await
    }

    /// Previews [`Self::promote_canary`].
    pub async fn preview_promote_canary(&self, name: &str) -> Result<Preview> {
        self.post(&["shoal", "services", name, "promote"]).previewed().await
    }

    /// Previews [`Self::roll_back_stack`].
    pub async fn preview_roll_back_stack(&self, stack: &str, deployment: &str) -> Result<Preview> {
        self.post(&["shoal", "stacks", stack, "rollback"]).query("deployment", deployment).previewed().await
    }

    /// Previews [`Self::update_node`].
    pub async fn preview_update_node(&self, name: &str, version: u64, spec: &NodeSpec) -> Result<Preview> {
        self.post(&["nodes", name, "update"]).query("version", version).json(spec).previewed().await
    }
}
