//! The response to `GET /shoal/requests`, which reads the access and error logs of the HTTPS proxies.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The maximum number of entries in one response.
pub const ENTRIES_MAX: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestEntries {
    /// The newest entries that match the request, oldest first.
    pub entries: Vec<RequestEntry>,
    /// Whether earlier entries match too.
    pub has_more: bool,
    /// The value of the parameter `after` that returns only the entries that are written after this response.
    pub cursor: String,
    /// The nodes whose entries may be missing, each with the reason.
    pub unanswered: BTreeMap<String, String>,
    /// Whether a selected service logs all its requests, and not only its errors.
    pub has_access_log: bool,
}

/// One request, or a failure outside of any request. Values that are not known are empty or zero.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestEntry {
    /// The end of the response, in milliseconds since the Unix epoch on the node's clock.
    pub time_ms: u64,
    /// The name of the node whose proxy handled the request.
    pub node: String,
    pub service: String,
    /// The client's IP address.
    pub client: String,
    /// The user who passed basic authentication.
    pub user: String,
    pub method: String,
    pub host: String,
    /// The path with the query.
    pub path: String,
    pub protocol: String,
    /// The HTTP status, or 499 if the client left before the response.
    pub status: u16,
    /// The size of the response body after compression.
    pub bytes: u64,
    pub duration_ms: u64,
    /// The address and port of the last task that was tried.
    pub task: String,
    /// The name of that task and of its node, such as `web.2@node1`. The proxy of release 0.3.0 does not log it.
    pub task_name: String,
    pub referer: String,
    pub user_agent: String,
    /// The reason why the request failed.
    pub error: String,
}

impl RequestEntry {
    /// Returns the name of the task, or its address if the name was not logged.
    pub fn shown_task(&self) -> &str {
        if self.task_name.is_empty() { &self.task } else { &self.task_name }
    }
}
