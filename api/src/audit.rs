//! The response to `GET /shoal/audit`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The maximum number of entries in one response.
pub const ENTRIES_MAX: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditEntries {
    /// The newest entries that match the request, oldest first.
    pub entries: Vec<AuditEntry>,
    /// The nodes whose newest entries may be missing, each with the reason.
    pub unanswered: BTreeMap<String, String>,
}

/// One request to a node's API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditEntry {
    /// Identifies the entry among the entries of its node.
    pub id: u64,
    /// The arrival time of the request, in milliseconds since the Unix epoch on the node's clock.
    pub time_ms: u64,
    /// The name of the node that received the request.
    pub node: String,
    /// The ID of that node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node_id: String,
    /// The caller, such as `root`, `ada as root` or `ada via dashboard`.
    pub user: String,
    /// The operation, such as `service update`.
    pub action: String,
    /// The name of the affected object. It is empty if the operation has no object.
    pub target: String,
    /// The HTTP status of the response. Absent if the request is still running or was interrupted.
    pub status: Option<u16>,
}

impl AuditEntry {
    /// Describes the outcome, such as `ok` or `failed (404)`.
    pub fn result(&self) -> String {
        match self.status {
            None => "unfinished".to_owned(),
            Some(..400) => "ok".to_owned(),
            Some(status) => format!("failed ({status})"),
        }
    }
}
