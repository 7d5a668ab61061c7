//! The response to `GET /shoal/resources`. CPU times are totals, so a rate needs two responses.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterResources {
    /// The usage of each node that has responded, by node ID.
    pub nodes: BTreeMap<String, NodeResources>,
    /// The names of the other nodes, each with the reason.
    pub unanswered: BTreeMap<String, String>,
}

/// The resource usage of a whole machine, and of the requested tasks on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeResources {
    /// The time that all CPUs have spent working since boot.
    pub cpu_busy_ns: u64,
    /// The time of all CPUs since boot, including idle time.
    pub cpu_total_ns: u64,
    /// The memory that is not available for new processes.
    pub memory_used_bytes: u64,
    pub memory_total_bytes: u64,
    /// The used space of the file system that contains the data directory.
    pub disk_used_bytes: u64,
    pub disk_free_bytes: u64,
    /// The usage of each task, by task ID.
    pub tasks: BTreeMap<String, TaskResources>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskResources {
    /// The time of the reading, in milliseconds since the Unix epoch on the node's clock.
    pub read_ms: u64,
    pub cpu_ns: u64,
    /// The memory usage, excluding page cache that the kernel would reclaim first.
    pub memory_bytes: u64,
}
