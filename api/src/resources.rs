//! The responses to `GET /shoal/resources` and `GET /shoal/containers`.
//!
//! CPU times are totals, so a rate needs two responses.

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

/// The standalone containers of all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterContainers {
    /// The containers of each node that has responded, by node ID.
    pub nodes: BTreeMap<String, NodeContainers>,
    /// The names of the other nodes, each with the reason.
    pub unanswered: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeContainers {
    pub containers: Vec<StandaloneContainer>,
    /// The number of containers beyond the limit of the list. Stopped containers are left out first.
    pub left_out: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StandaloneContainer {
    pub id: String,
    pub name: String,
    pub image: String,
    /// Docker's `State.Status`, such as `running`.
    pub status: String,
    /// Docker's `State.Health.Status`, if the container is running and has a health check.
    pub health: Option<String>,
    pub exit_code: i32,
    /// The reason why the last start failed.
    pub error: String,
    pub is_oom_killed: bool,
    /// The number of automatic restarts since a user started the container.
    pub restarts: u32,
    /// Milliseconds since the Unix epoch, or 0.
    pub started_ms: u64,
    /// Milliseconds since the Unix epoch, or 0.
    pub finished_ms: u64,
    /// The published ports, each as the port of the host and the port of the container.
    pub ports: Vec<(u16, u16)>,
    /// The number of further ports.
    pub more_ports: usize,
    /// Absent unless the container is running.
    pub usage: Option<TaskResources>,
}
