//! Detects when the kernel's OOM killer kills a process of a container, even if the container keeps running.
//!
//! The shims of all releases report the OOM kills of their cgroup, on cgroup v1 and v2. They are asked only when the
//! host's total has changed, so an idle node reads just one file per check.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use shoal_containers::{ContainerState, Runtime};
use tokio::time::timeout;

/// The time between two calls of [`OomKills::poll`].
pub const INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for a shim's response.
const SHIM_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of shims that are asked concurrently.
const CONCURRENT_MAX: usize = 32;

/// The OOM kills that this node has noticed.
#[derive(Debug)]
pub struct OomKills {
    runtime: Runtime,
    /// The host's total at the last two polls, oldest first.
    totals: [Option<u64>; 2],
    /// The known number of kills in each container.
    counts: BTreeMap<String, Count>,
}

/// The OOM kills in one run of a container. A restart keeps the ID, but its new cgroup counts from 0.
#[derive(Clone, Copy, Debug)]
struct Count {
    /// The first process, which identifies the run.
    pid: i32,
    kills: u64,
}

impl OomKills {
    /// Starts watching. Earlier kills in running containers are not reported.
    pub async fn start(runtime: Runtime) -> Self {
        let mut kills = Self { runtime, totals: [Some(0); 2], counts: BTreeMap::new() };
        kills.poll().await;
        kills
    }

    /// Returns the running containers in which a process has been killed since the last call.
    pub async fn poll(&mut self) -> Vec<String> {
        // The kernel counts a kill for the host before it does for the cgroup, so each change is checked twice.
        let total = host_total();
        let is_unchanged = total.is_some() && self.totals == [total; 2];
        self.totals = [self.totals[1], total];
        if is_unchanged {
            return Vec::new();
        }

        let mut reads = Vec::new();
        for container in self.runtime.list() {
            if let ContainerState::Running { pid } = container.state {
                reads.push(count(self.runtime.clone(), container.id, pid));
            }
        }
        let read: Vec<_> = futures::stream::iter(reads).buffer_unordered(CONCURRENT_MAX).collect().await;

        let mut killed = Vec::new();
        for (id, count) in read.into_iter().flatten() {
            let known = self.counts.insert(id.clone(), count).filter(|known| known.pid == count.pid);
            if count.kills > known.map_or(0, |known| known.kills) {
                killed.push(id);
            }
        }

        self.counts.retain(|id, _| self.runtime.status(id).is_some());
        killed
    }

    /// Returns `true` if a container has exited after an OOM kill that [`Self::poll`] may not have returned.
    pub fn is_exit_unreported(&mut self, id: &str) -> bool {
        let reported = self.counts.remove(id).map_or(0, |count| count.kills);
        let Some(ContainerState::Exited(exit)) = self.runtime.status(id).map(|status| status.state) else {
            return false;
        };

        // An exit does not include the number of kills. After earlier kills, SIGKILL is the only sign of another one.
        let total = host_total();
        let is_recent = self.totals != [total; 2];
        exit.oom && (reported == 0 || (is_recent && exit.signal == Some(nix::sys::signal::Signal::SIGKILL as i32)))
    }
}

/// Returns `true` if a full node has caused the OOM kills in a container. The shims of release 0.4.0 cannot tell.
pub async fn was_node_full(runtime: &Runtime, id: &str) -> bool {
    if let Ok(Ok(stats)) = timeout(SHIM_TIMEOUT, runtime.stats(id)).await {
        return stats.was_host_full;
    }
    matches!(timeout(SHIM_TIMEOUT, runtime.wait(id)).await, Ok(Ok(exit)) if exit.was_host_full)
}

/// Returns a container with its number of OOM kills, or `None` if its shim has exited or does not respond.
async fn count(runtime: Runtime, id: String, pid: i32) -> Option<(String, Count)> {
    let stats = timeout(SHIM_TIMEOUT, runtime.stats(&id)).await.ok()?.ok()?;
    Some((id, Count { pid, kills: stats.oom_kills }))
}

/// Returns the number of OOM kills since the boot. Without this counter, every poll asks the shims.
fn host_total() -> Option<u64> {
    let vmstat = std::fs::read_to_string("/proc/vmstat").ok()?;
    vmstat.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
}
