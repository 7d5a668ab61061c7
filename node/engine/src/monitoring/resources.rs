//! Reads the resource usage of this host and its tasks on request.

use std::path::Path;
use std::time::Duration;

use futures::StreamExt;
use shoal_api::resources::{NodeResources, TaskResources};
use shoal_cluster::TaskId;
use shoal_containers::{Runtime, Stats};
use shoal_sys::host::{self, CpuTimes, DiskSpace};
use tokio::time::sleep;

/// The maximum number of shims that are asked at the same time.
const ASKED_MAX: usize = 16;
/// The time after which the tasks that have not responded are left out.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the usage of the host whose data directory is `data`, and of those `tasks` that are running.
pub async fn read(runtime: &Runtime, data: &Path, tasks: Vec<TaskId>) -> NodeResources {
    let usage = |(task, stats): (TaskId, Stats)| {
        let usage = TaskResources { read_ms: stats.read_at_ms, cpu_ns: stats.cpu_ns, memory_bytes: memory(&stats) };
        (task.to_string(), usage)
    };
    NodeResources { tasks: of_tasks(runtime, tasks).await.into_iter().map(usage).collect(), ..of_host(data) }
}

/// Returns the usage of the host, without any tasks.
pub fn of_host(data: &Path) -> NodeResources {
    let cpu = CpuTimes::read();
    let memory_total_bytes = host::memory_bytes();
    let disk = DiskSpace::of(data);

    NodeResources {
        cpu_busy_ns: cpu.total_ns.saturating_sub(cpu.idle_ns),
        cpu_total_ns: cpu.total_ns,
        memory_used_bytes: host::available_memory_bytes().map_or(0, |free| memory_total_bytes.saturating_sub(free)),
        memory_total_bytes,
        disk_used_bytes: disk.map_or(0, |disk| disk.used_bytes),
        disk_free_bytes: disk.map_or(0, |disk| disk.free_bytes),
        tasks: Default::default(),
    }
}

/// Returns the counters of the tasks that are running.
pub async fn of_tasks(runtime: &Runtime, tasks: Vec<TaskId>) -> Vec<(TaskId, Stats)> {
    let read = |task: TaskId| async move { Some((task, runtime.stats(&task.to_string()).await.ok()?)) };
    let answers = futures::stream::iter(tasks).map(read).buffer_unordered(ASKED_MAX);
    answers.take_until(sleep(TIMEOUT)).filter_map(std::future::ready).collect().await
}

/// Returns a container's memory usage as Docker shows it.
pub fn memory(stats: &Stats) -> u64 {
    stats.memory_bytes.saturating_sub(stats.memory_inactive_file_bytes)
}
