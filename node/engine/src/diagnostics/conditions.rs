//! Detects node conditions: problems on this host that are reported to all nodes, for operators and for the plan.
//!
//! The host is checked every few seconds, and the driver receives the result through a watch channel. Conditions that
//! block services are also saved to disk, so that a daemon restart does not move those services back to this node.

pub mod kind;
mod obstacles;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use nix::errno::Errno;
use shoal_cluster::reports::condition::NodeCondition;
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_containers::Runtime;
use shoal_sys::host::DiskSpace;
use shoal_sys::supervisor;
use tokio::sync::watch;

use self::obstacles::Obstacles;
use crate::diagnostics::clock;
use crate::diagnostics::doctor::Doctor;
use crate::driver::stalls::PROBE_FILE;
use crate::executor::Executor;
use crate::network::ports::Ports;
use crate::volumes::{Volumes, users};

/// The time between two checks.
const INTERVAL: Duration = Duration::from_secs(2);
/// The usage in percent at which the conntrack table is reported as nearly full.
const NEARLY_FULL: u64 = 95;

/// Checks the host for conditions.
struct Watcher {
    own: NodeId,
    data: PathBuf,
    doctor: Doctor,
    runtime: Runtime,
    volumes: Arc<Volumes>,
    obstacles: Obstacles,
}

/// Starts checking in the background. Checking stops when the receiver is dropped.
pub fn watch(
    own: NodeId,
    views: watch::Receiver<Arc<Views>>,
    executor: &Arc<Executor>,
    doctor: Doctor,
    data: &Path,
    ports: &Arc<Ports>,
) -> watch::Receiver<Vec<NodeCondition>> {
    let file = data.join("troubles");
    let mut saved: Vec<NodeCondition> =
        fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
    let (sender, receiver) = watch::channel(saved.clone());

    let obstacles = Obstacles::new(own, data, Arc::clone(ports), &saved);
    let volumes = Arc::clone(&executor.volumes);
    let runtime = executor.runtime.clone();
    let mut watcher = Watcher { own, data: data.to_owned(), doctor, runtime, volumes, obstacles };
    let executor = Arc::clone(executor);

    // Use a separate thread, because checking a path on an unresponsive network share blocks.
    supervisor::spawn_thread("conditions", move || {
        while !sender.is_closed() {
            std::thread::sleep(INTERVAL);

            let views = Arc::clone(&views.borrow());
            let mut conditions = group_by_text(watcher.obstacles.check(&views));
            if conditions != saved {
                saved.clone_from(&conditions);
                if let Ok(bytes) = serde_json::to_vec(&saved) {
                    // Ignore errors: the disk itself may be the problem.
                    let _ = fs::write(&file, bytes);
                }
            }

            conditions.extend(watcher.missing_volumes(&views));
            conditions.extend(executor.missing_disks());
            let clock_skew = clock::skew_warning(views.knowledge.clock_check);
            for text in watcher.warnings(&views).into_iter().chain(clock_skew) {
                conditions.push(NodeCondition { text, blocks: BTreeSet::new() });
            }
            sender.send_if_modified(|reported| {
                let changed = *reported != conditions;
                *reported = conditions;
                changed
            });
        }
    });

    receiver
}

fn group_by_text(obstacles: BTreeMap<ServiceId, String>) -> Vec<NodeCondition> {
    let mut services: BTreeMap<String, BTreeSet<ServiceId>> = BTreeMap::new();
    for (service, text) in obstacles {
        services.entry(text).or_default().insert(service);
    }
    services.into_iter().map(|(text, blocks)| NodeCondition { text, blocks }).collect()
}

/// Describes an error that means that the kernel has given up on a file system. A full disk is not such an error.
fn failed_disk(data: &Path, error: &io::Error) -> Option<String> {
    if !matches!(Errno::from_raw(error.raw_os_error()?), Errno::EROFS | Errno::EIO) {
        return None;
    }
    Some(format!(
        "its data directory {} is read-only or its disk has failed: check `dmesg`, and repair the file system",
        data.display()
    ))
}

impl Watcher {
    /// Returns the problems that do not block any service.
    ///
    /// The messages must not contain numbers that change often, because every change is sent to all nodes.
    fn warnings(&self, views: &Views) -> Vec<String> {
        let mut warnings = Vec::new();
        if DiskSpace::of(&self.data).as_ref().is_some_and(DiskSpace::is_nearly_full) {
            warnings.push(kind::disk_full(&self.data));
        }

        // Opening an existing file writes nothing, and does not wait for a frozen file system.
        if let Err(error) = fs::File::options().write(true).open(self.data.join(PROBE_FILE)) {
            warnings.extend(failed_disk(&self.data, &error));
        }

        let conntrack = |name| {
            fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}")).ok()?.trim().parse::<u64>().ok()
        };
        if let Some(count) = conntrack("count")
            && let Some(max) = conntrack("max")
            && max > 0
            && count * 100 >= max * NEARLY_FULL
        {
            warnings.push(format!(
                "the conntrack table is almost full, so connections are about to be dropped: run \
                 `sysctl net.netfilter.nf_conntrack_max={}`",
                2 * max
            ));
        }

        warnings.extend(self.doctor.warnings());
        warnings.extend(shoal_sys::host_path::hung().iter().map(ToString::to_string));
        warnings.extend(self.stuck_tasks(views));
        warnings.extend(self.orphaned_volumes(views));
        warnings
    }

    /// Reports the tasks that SIGKILL has not ended.
    fn stuck_tasks(&self, views: &Views) -> Vec<String> {
        let mut warnings = Vec::new();
        for container in self.runtime.stuck() {
            let task = views.tasks.iter().find(|task| task.node == self.own && task.report.id.to_string() == container);
            let service = task.and_then(|task| views.service(&task.report.service));
            let name = service.map_or("a removed service", |service| service.spec.name.as_str());
            warnings.push(format!(
                "task {container} of {name} was killed but has not exited, so it is not replaced: restore the disk or \
                 share that it waits for, or reboot the machine"
            ));
        }
        warnings
    }

    /// Reports the volumes whose directory has disappeared from this node.
    fn missing_volumes(&self, views: &Views) -> impl Iterator<Item = NodeCondition> {
        self.volumes.missing(self.own, views).into_iter().map(|(name, error)| NodeCondition {
            text: error.to_string(),
            blocks: users::services(views, &name).iter().map(|service| service.id).collect(),
        })
    }

    /// Reports volumes that have data on this node but are placed on a removed node. This happens when a machine
    /// rejoins the cluster as a new node.
    fn orphaned_volumes(&self, views: &Views) -> Vec<String> {
        let own = views.member(&self.own).map_or_default(|member| member.meta.name.to_string());

        let mut warnings = Vec::new();
        for (name, holder) in &views.volumes {
            let has_data =
                || self.volumes.has_contents(name) && self.volumes.copy_state(name).is_data_of(holder, views);
            if views.removed.contains_key(holder) && *holder != self.own && has_data() {
                warnings.push(format!(
                    "it has the data of volume {name}, which is placed on a removed node: to use this data, run \
                     `shoal volume place {name} {own}`"
                ));
            }
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_the_disk_are_reported() {
        let is_reported = |errno: Errno| failed_disk(Path::new("/data"), &io::Error::from(errno)).is_some();
        assert!(is_reported(Errno::EROFS) && is_reported(Errno::EIO));
        assert!(![Errno::ENOSPC, Errno::ENOENT, Errno::EMFILE].into_iter().any(is_reported));
    }
}
