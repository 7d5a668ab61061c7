//! The result of a request that has run on a copy of the cluster's state.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The digest of an image that a deployment has yet to build. Only a preview accepts it.
pub const UNBUILT_DIGEST: &str = "sha256:0000000000000000000000000000000000000000000000000000000000000000";

/// The header of a request that looks up an image name for a dry run. The node does not record the registry's answer.
pub const DRY_LOOKUP_HEADER: &str = "shoal-dry-lookup";

/// What a request would do. A request that would be refused has the same error as the real request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Preview {
    pub warnings: Vec<String>,
    /// Present if the request writes a new version of exactly one existing service.
    pub service: Option<ServiceChange>,
}

/// The next version of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceChange {
    /// The current spec in Docker's format.
    pub before: Value,
    pub after: Value,
    /// The differences as the history names them, such as `replicas 2 -> 3`.
    pub changes: Vec<String>,
    /// The version to which a rollback returns.
    pub restored_version: Option<u64>,
    pub tasks: TaskEffect,
    /// The canary that holds back the update afterwards.
    pub canary: Option<CanaryWait>,
}

/// What happens to the existing tasks of a service, apart from those that scaling adds or removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TaskEffect {
    Kept,
    Replaced,
    JobRunsAgain,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CanaryWait {
    /// The number of tasks that are updated first.
    pub tasks: u32,
    /// The time after which the canary is promoted, or `None` if only an operator promotes it.
    pub hold_ms: Option<u64>,
}
