//! Endpoints for the deployments of stacks.

use std::hash::{BuildHasher, RandomState};

use bollard::models::ServiceSpec;
use shoal_api::releases::StackHistory;
use shoal_api::status::Stored;
use shoal_api::versions::{OutdatedFile, RollbackPlan};
use shoal_cluster::intent::model::release::ReleaseEvent;
use shoal_cluster::reports::host_paths::PathState;

use crate::{Client, Result};

impl Client {
    /// Returns a client whose writes form one new deployment of a stack, which a rollback undoes as a whole.
    pub fn in_deployment(&self, stack: &str) -> Self {
        let random = RandomState::new().hash_one(stack);
        Self { deployment: Some(format!("{stack}/{random}")), ..self.clone() }
    }

    /// Like [`Self::update_service`], but the service gets the current version of each secret and config.
    pub async fn deploy_service(&self, name: &str, version: u64, spec: &ServiceSpec) -> Result<Stored> {
        let request = self.post(&["services", name, "update"]).query("version", version);
        request.query("currentContents", true).json(spec).parse().await
    }

    /// Adds to the history of a stack. The client must come from [`Self::in_deployment`].
    pub async fn record_release(&self, stack: &str, event: &ReleaseEvent) -> Result<()> {
        match event {
            ReleaseEvent::Started(plan) => self.post(&["shoal", "stacks", stack, "deploy"]).json(plan).send().await,
            _ => self.post(&["shoal", "stacks", stack, "history"]).json(event).send().await,
        }
    }

    pub async fn stack_history(&self, stack: &str) -> Result<StackHistory> {
        self.get(&["shoal", "stacks", stack, "history"]).parse().await
    }

    /// Says what the node has at an absolute path.
    pub async fn host_path(&self, path: &str) -> Result<PathState> {
        self.get(&["shoal", "host-path"]).query("path", path).parse().await
    }

    /// Lists the files of a stack's services that have a newer version.
    pub async fn outdated_files(&self, stack: &str) -> Result<Vec<OutdatedFile>> {
        self.get(&["shoal", "stacks", stack, "outdated"]).parse().await
    }

    /// Checks that the services which are connected through volumes can run on one node.
    pub async fn validate_stack_volumes(&self, stack: &str, specs: &[ServiceSpec]) -> Result<()> {
        self.post(&["shoal", "stacks", stack, "validate"]).json(&specs).send().await
    }

    /// Assigns the new volumes of one service to the node that the other services need. Returns `None` if the node had
    /// nothing to assign.
    pub async fn place_stack_volumes(
        &self,
        stack: &str,
        service: &str,
        specs: &[ServiceSpec],
    ) -> Result<Option<Stored>> {
        self.post(&["shoal", "stacks", stack, "volumes"]).query("service", service).json(&specs).parse().await
    }

    pub async fn plan_stack_rollback(&self, stack: &str) -> Result<RollbackPlan> {
        self.get(&["shoal", "stacks", stack, "rollback"]).parse().await
    }

    pub async fn roll_back_stack(&self, stack: &str, deployment: &str) -> Result<Stored> {
        self.post(&["shoal", "stacks", stack, "rollback"]).query("deployment", deployment).parse().await
    }
}
