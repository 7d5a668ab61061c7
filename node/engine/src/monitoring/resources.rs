//! Reads the resource usage of this host and its tasks on request.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures::StreamExt;
use serde::{Deserialize, Serialize};
use shoal_api::resources::{NodeResources, TaskResources};
use shoal_cluster::reports::usage::Usage;
use shoal_cluster::{NodeId, TaskId, Views};
use shoal_containers::{Runtime, Stats, memory};
use shoal_sys::host::{CpuTimes, DiskSpace};
use tokio::time::sleep;

/// The maximum number of shims that are asked at the same time.
const ASKED_MAX: usize = 16;
/// The time after which the tasks that have not responded are left out.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The counters of a host, and the last sample of its tasks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeUsage {
    pub host: NodeResources,
    /// The usage of each service on this node, by service ID.
    pub services: BTreeMap<String, ServiceUsage>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceUsage {
    pub millicpus: u64,
    pub memory_bytes: u64,
}

/// Returns the usage of the host whose data directory is `data`, and of those `tasks` that are running.
pub async fn read(runtime: &Runtime, data: &Path, tasks: Vec<TaskId>) -> NodeResources {
    let stats = of_containers(runtime, tasks).await;
    let tasks = stats.iter().map(|(task, stats)| (task.to_string(), summarise(stats))).collect();
    NodeResources { tasks, ..of_host(data) }
}

pub(super) fn summarise(stats: &Stats) -> TaskResources {
    TaskResources { read_ms: stats.read_at_ms, cpu_ns: stats.cpu_ns, memory_bytes: memory(stats) }
}

/// Adds up the usage of a node's live tasks by the ID of their service.
pub fn by_service(views: &Views, node: NodeId, usage: &BTreeMap<TaskId, Usage>) -> BTreeMap<String, ServiceUsage> {
    let mut services: BTreeMap<String, ServiceUsage> = BTreeMap::new();
    for task in views.tasks.iter().filter(|task| task.node == node && !task.report.state.is_final()) {
        if let Some(usage) = usage.get(&task.report.id) {
            let total = services.entry(task.report.service.to_string()).or_default();
            total.millicpus += u64::from(usage.millicpus);
            // Samples are rounded down to whole MiB, so half a MiB is missing on average.
            total.memory_bytes = total.memory_bytes.saturating_add((u64::from(usage.memory_mib) << 20) + (1 << 19));
        }
    }
    services
}

/// Returns the usage of the host, without any tasks.
pub fn of_host(data: &Path) -> NodeResources {
    let cpu = CpuTimes::read();
    let memory_total_bytes = memory::total_bytes();
    let disk = DiskSpace::of(data);

    NodeResources {
        cpu_busy_ns: cpu.total_ns.saturating_sub(cpu.idle_ns),
        cpu_total_ns: cpu.total_ns,
        memory_used_bytes: memory::available_bytes().map_or(0, |free| memory_total_bytes.saturating_sub(free)),
        memory_total_bytes,
        disk_used_bytes: disk.map_or(0, |disk| disk.used_bytes),
        disk_free_bytes: disk.map_or(0, |disk| disk.free_bytes),
        tasks: Default::default(),
    }
}

/// Returns the counters of the containers that are running.
pub async fn of_containers<Id: ToString>(runtime: &Runtime, ids: Vec<Id>) -> Vec<(Id, Stats)> {
    let read = |id: Id| async move {
        let name = id.to_string();
        Some((id, runtime.stats(&name).await.ok()?))
    };
    let answers = futures::stream::iter(ids).map(read).buffer_unordered(ASKED_MAX);
    answers.take_until(sleep(TIMEOUT)).filter_map(std::future::ready).collect().await
}

/// Returns a container's memory usage as Docker shows it.
pub fn memory(stats: &Stats) -> u64 {
    stats.memory_bytes.saturating_sub(stats.memory_inactive_file_bytes)
}
