//! Types for the versions of secrets and configs, and for rollbacks of stacks.

use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::object::DataKind;

use crate::status::Stored;

/// The request header that assigns a write to a deployment. Its value is `STACK/NUMBER`, with a random number.
pub const DEPLOYMENT_HEADER: &str = "shoal-deployment";

/// The response to creating a secret or config.
#[derive(Debug, Serialize, Deserialize)]
pub struct DataCreated {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "Warnings", default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// One version of a secret or config.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DataVersion {
    pub version: u64,
    pub written_at: String,
    pub state: DataState,
    /// The versions of services that mount this version.
    pub services: Vec<DataUser>,
    /// The stacks with a deployment whose rollback needs this version.
    pub stacks: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DataState {
    Current,
    Kept,
    Destroyed,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DataUser {
    pub name: String,
    /// The numbers in the service's history, newest first.
    pub versions: Vec<u64>,
    /// Whether the service may still start tasks with these contents.
    pub in_use: bool,
}

/// The response to destroying earlier versions.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Destroyed {
    pub versions: Vec<DataVersion>,
    #[serde(flatten)]
    pub stored: Stored,
}

/// A secret or config whose current version a service does not have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct OutdatedFile {
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    pub kind: DataKind,
    pub name: String,
}

/// The steps that would undo the last deployment of a stack.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RollbackPlan {
    /// Names the deployment in the request that undoes it.
    pub deployment: String,
    pub deployed_at: String,
    /// The number of unfinished deployments before it that are undone too.
    #[serde(default)]
    pub continued: usize,
    pub steps: Vec<RollbackStep>,
    pub warnings: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RollbackStep {
    /// `config`, `network`, `secret` or `service`.
    pub kind: String,
    pub name: String,
    pub action: RollbackAction,
    /// The changes, or the reason why the object is left as it is.
    pub notes: Vec<String>,
    /// Whether the object is a service whose tasks should run afterwards.
    pub runs_tasks: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RollbackAction {
    Create,
    Update,
    Remove,
    Leave,
}
