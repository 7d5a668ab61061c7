//! The response to `GET /shoal/audit`.

use serde::{Deserialize, Serialize};

use crate::lists::Tail;
use crate::search::Search;

pub type AuditEntries = Tail<AuditEntry>;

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
    /// The HTTP status of the response, or 202 if the work went on after it. Absent if the request is still running or
    /// was interrupted.
    pub status: Option<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Unfinished,
    /// The request has started work whose result the log does not know.
    Started,
    Ok,
    Failed(u16),
}

impl AuditEntry {
    pub fn outcome(&self) -> Outcome {
        match self.status {
            None => Outcome::Unfinished,
            Some(202) => Outcome::Started,
            Some(..400) => Outcome::Ok,
            Some(status) => Outcome::Failed(status),
        }
    }

    /// Describes the outcome, such as `ok` or `failed (404)`.
    pub fn result(&self) -> String {
        match self.outcome() {
            Outcome::Unfinished => "unfinished".to_owned(),
            Outcome::Started => "started".to_owned(),
            Outcome::Ok => "ok".to_owned(),
            Outcome::Failed(status) => format!("failed ({status})"),
        }
    }

    pub fn matches(&self, search: &Search) -> bool {
        search.matches([&*self.user, &self.node, &self.action, &self.target, &self.result()])
    }
}
