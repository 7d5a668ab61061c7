//! The response to `GET /shoal/stacks/{name}/history`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StackHistory {
    /// The last deployments, newest first.
    pub deployments: Vec<ShownDeployment>,
    /// The release of each service by its name. A service is missing if another command has replaced its tasks.
    pub services: BTreeMap<String, ServiceRelease>,
    /// The services to which the last deployment has given another image, if it has not made all its writes.
    pub new_images: BTreeSet<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShownDeployment {
    pub number: u64,
    pub started_at: String,
    pub author: String,
    /// The Git commit of the files, or an empty string.
    pub commit: String,
    pub changes: Vec<String>,
    pub result: DeploymentResult,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeploymentResult {
    InProgress,
    /// The command has ended before it had deployed all services.
    Interrupted,
    /// All changes are stored, but the command has not waited for the tasks.
    Applied,
    Succeeded,
    Failed,
    RolledBack,
}

impl DeploymentResult {
    pub fn text(self) -> &'static str {
        match self {
            Self::InProgress => "in progress",
            Self::Interrupted => "interrupted",
            Self::Applied => "applied",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::RolledBack => "rolled back",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRelease {
    /// The number of the last deployment that has asked for the service's current tasks.
    pub number: u64,
    /// Whether some tasks can still have an earlier release.
    pub is_partial: bool,
}
