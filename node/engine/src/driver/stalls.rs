//! Notices that the disk of the data directory hangs, and tells the other members.
//!
//! The message bypasses the core, which sends nothing while it waits for that disk. See
//! `docs/internals/operations.md#struggling-nodes`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_cluster::gossip::message::DISK_STALLED;
use shoal_cluster::{NodeId, Views, wire};
use shoal_mesh::transport::Transport;
use shoal_sys::host;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// The file that is probed, relative to the data directory.
pub(crate) const PROBE_FILE: &str = "disk-probe";

/// The time between two probes, and between two messages.
const INTERVAL: Duration = Duration::from_secs(5);
/// A disk that is merely busy, for example with a backup, completes a write sooner than this.
const STALLED_AFTER: Duration = Duration::from_secs(20);
/// A node whose disk hangs for longer stops answering, so that its tasks move to nodes that work.
pub(super) const STALL_MAX: Duration = Duration::from_mins(2);
/// A stall has ended when no message has arrived for this long.
const MESSAGE_LIFETIME: Duration = Duration::from_secs(12);

pub(super) static MESSAGE: LazyLock<Vec<u8>> = LazyLock::new(|| wire::encode_envelope(DISK_STALLED, &()));

/// The nodes whose disks hang, including this node. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct StalledDisks {
    reports: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
    /// Whether this node's probe has been waiting for [`STALL_MAX`].
    is_overdue: Arc<AtomicBool>,
}

impl StalledDisks {
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        let mut reports = self.reports.lock();
        reports.retain(|_, received| received.elapsed() < MESSAGE_LIFETIME);
        reports.keys().copied().collect()
    }

    /// Returns `true` if this node's disk has hung for too long, and one of `others` has a disk that works.
    ///
    /// `waited` is the age of the core's pending write. The probe may have begun to wait before or after that write.
    pub(super) fn must_hand_over(&self, waited: Duration, others: &[NodeId]) -> bool {
        (self.is_overdue() || waited >= STALL_MAX) && others.iter().any(|node| !self.nodes().contains(node))
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.is_overdue.load(Ordering::Relaxed)
    }

    /// Records a message if it says that its sender's disk hangs. Returns `true` if it does.
    pub(super) fn receive(&self, from: NodeId, message: &[u8]) -> bool {
        let is_stall = message == *MESSAGE;
        if is_stall {
            self.reports.lock().insert(from, Instant::now());
        }
        is_stall
    }

    /// Probes the disk for as long as the daemon runs.
    pub async fn watch(self, own: NodeId, data: PathBuf, transport: Transport, views: watch::Receiver<Arc<Views>>) {
        loop {
            sleep(INTERVAL).await;

            // A disk that returns an error does respond. The store and the node conditions report such errors.
            let file = data.join(PROBE_FILE);
            let mut probing = tokio::task::spawn_blocking(move || probe(&file));
            if timeout(STALLED_AFTER - INTERVAL, &mut probing).await.is_ok() {
                continue;
            }

            // The second wait keeps a machine that was paused during a probe from blaming its disk.
            let mut waited = STALLED_AFTER;
            while timeout(INTERVAL, &mut probing).await.is_err() {
                self.is_overdue.store(waited >= STALL_MAX, Ordering::Relaxed);
                waited += INTERVAL;

                self.receive(own, &MESSAGE);
                let views = Arc::clone(&views.borrow());
                for member in views.listed().filter(|member| member.id != own && member.state.is_up()) {
                    transport.send(member.id, MESSAGE.clone());
                }
            }
            self.is_overdue.store(false, Ordering::Relaxed);
        }
    }
}

/// Blocks for as long as a file system is frozen, or its device does not respond.
fn probe(path: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;

    // A device that hangs keeps a process waiting. Without this check, an idle node would wear out its memory card.
    if host::is_waiting_for_disks() {
        file.write_all(b"\n")?;
        return file.sync_data();
    }
    // An empty write reaches no device, but does wait for a frozen file system. Opening the file does not.
    file.write(&[]).map(drop)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use shoal_cluster::gossip::message::Message;

    use super::*;
    use crate::testing::cluster::node;

    #[test]
    fn stall_ends_with_its_messages() {
        let disks = StalledDisks::default();
        disks.receive(node(1), &MESSAGE);
        disks.receive(node(2), &wire::encode_envelope(DISK_STALLED + 1, &()));
        assert_eq!(disks.nodes(), [node(1)].into());

        disks.reports.lock().insert(node(1), Instant::now() - MESSAGE_LIFETIME);
        assert_eq!(disks.nodes(), [].into());
    }

    #[test]
    fn long_stall_hands_over_only_to_a_working_disk() {
        let disks = StalledDisks::default();
        disks.receive(node(2), &MESSAGE);
        assert!(!disks.must_hand_over(Duration::ZERO, &[node(3)]));
        assert!(disks.must_hand_over(STALL_MAX, &[node(3)]));
        assert!(!disks.must_hand_over(STALL_MAX, &[node(2)]));

        disks.is_overdue.store(true, Ordering::Relaxed);
        assert!(disks.must_hand_over(Duration::ZERO, &[node(2), node(3)]));
        assert!(!disks.must_hand_over(Duration::ZERO, &[node(2)]));
        assert!(!disks.must_hand_over(Duration::ZERO, &[]));
    }

    #[test]
    fn core_ignores_the_message() {
        assert_matches!(Message::decode(&MESSAGE), Ok(None));
    }
}
