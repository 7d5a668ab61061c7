//! Troubles: what is wrong with this node's host, for operators on every node and for the plan.
//!
//! Input: the views and the host, looked at every few seconds. Output: a watch channel for the driver. What keeps
//! services from starting is also noted on disk, so that a restart of the daemon does not draw their slots back.

mod clock;
mod obstacles;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::reports::condition::NodeCondition;
use shoal_cluster::{NodeId, ServiceId, Views};
use tokio::sync::watch;

use self::obstacles::Obstacles;
use crate::diagnostics::doctor::Doctor;
use crate::executor::Executor;
use crate::network::ports::Ports;
use crate::sys::host::DiskSpace;
use crate::transport::Transport;
use crate::volumes::Volumes;

/// Time between two looks.
const INTERVAL: Duration = Duration::from_secs(2);
/// A table of the kernel is nearly full from so many percent on.
const NEARLY_FULL: u64 = 95;

/// What looks at the host.
struct Watcher {
    own: NodeId,
    data: PathBuf,
    doctor: Doctor,
    volumes: Arc<Volumes>,
    obstacles: Obstacles,
}

/// Starts looking; ends when the receiver is dropped.
pub fn watch(
    executor: &Executor,
    data: &Path,
    transport: &Transport,
    ports: &Arc<Ports>,
) -> watch::Receiver<Vec<NodeCondition>> {
    let (own, views, note) = (executor.node, executor.views.clone(), data.join("troubles"));
    let mut noted: Vec<NodeCondition> =
        fs::read(&note).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
    let (sender, receiver) = watch::channel(noted.clone());
    let clock = clock::watch(own, transport.clone(), views.clone());
    let obstacles = Obstacles::new(own, data, Arc::clone(ports), &noted);
    let volumes = Arc::clone(&executor.volumes);
    let doctor = Doctor::new(Arc::clone(&executor.overlay), views.clone());
    let mut watcher = Watcher { own, data: data.to_owned(), doctor, volumes, obstacles };
    // A thread of its own: a path on a share that does not answer blocks.
    std::thread::spawn(move || {
        while !sender.is_closed() {
            std::thread::sleep(INTERVAL);
            let views = Arc::clone(&views.borrow());
            let blocking = by_text(watcher.obstacles.look(&views));
            if blocking != noted {
                noted.clone_from(&blocking);
                // The disk may be what is wrong.
                let _ = serde_json::to_vec(&noted).map(|bytes| fs::write(&note, bytes));
            }
            let off = clock.borrow().clone();
            let others =
                watcher.findings(&views).chain(off).map(|text| NodeCondition { text, blocks: BTreeSet::new() });
            let all: Vec<NodeCondition> = blocking.into_iter().chain(others).collect();
            sender.send_if_modified(|told| std::mem::replace(told, all) != *told);
        }
    });
    receiver
}

fn by_text(obstacles: BTreeMap<ServiceId, String>) -> Vec<NodeCondition> {
    let mut services: BTreeMap<String, BTreeSet<ServiceId>> = BTreeMap::new();
    for (service, text) in obstacles {
        services.entry(text).or_default().insert(service);
    }
    services.into_iter().map(|(text, blocks)| NodeCondition { text, blocks }).collect()
}

impl Watcher {
    /// Returns what is wrong and keeps no service from starting. No text has a figure that changes all the time: each
    /// change goes to all nodes.
    fn findings(&self, views: &Views) -> impl Iterator<Item = String> + use<> {
        let disk = DiskSpace::of(&self.data).filter(DiskSpace::is_nearly_full).map(|_| {
            format!("the disk of {} is nearly full: make room, as by `shoal image prune --all`", self.data.display())
        });
        let number = |name| {
            fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}")).ok()?.trim().parse::<u64>().ok()
        };
        let connections =
            number("count").zip(number("max")).filter(|(count, max)| *max > 0 && count * 100 >= max * NEARLY_FULL);
        let connections = connections.map(|(_, max)| {
            format!("connections are about to be dropped: `sysctl net.netfilter.nf_conntrack_max={}`", 2 * max)
        });
        disk.into_iter().chain(connections).chain(self.doctor.warnings()).chain(self.unclaimed(views))
    }

    /// Names the volumes whose data is here though they belong to a node that is gone, as after a machine joined anew.
    fn unclaimed(&self, views: &Views) -> Vec<String> {
        let own = views.member(&self.own).map(|member| member.meta.name.to_string()).unwrap_or_default();
        let orphans =
            views.volumes.iter().filter(|(_, holder)| views.removed.contains_key(holder) && **holder != self.own);
        let here = orphans.filter(|(name, _)| self.volumes.find(name).is_some());
        let text = |(name, _)| {
            format!("it has data of volume {name}, whose node is gone: `shoal volume place {name} {own}` uses it")
        };
        here.map(text).collect()
    }
}
