//! Switches nodes between a released core and the current core.

use std::time::Duration;

use shoal_cluster::intent::Entry;
use shoal_cluster::intent::model::service::Mode;
use shoal_cluster::limits::RECORD_BYTES_MAX;
use shoal_cluster::record::Record;
use shoal_cluster::{NodeId, wire};

use super::World;
use crate::checkers::exceptions::Exception;
use crate::daemon::Daemon;
use crate::options::Release;
use crate::released::EARLY_FORMAT_MAX;

/// How long a daemon is down while its binary is replaced.
const REPLACED: Duration = Duration::from_millis(200);
/// The kind of the record that raises the cluster's format (`docs/internals/protocol.md#disk`).
const FORMAT_RAISED: u16 = 8;
/// The minimum number of nodes that run the current core after the heal. The checkers read the cluster's state from
/// these nodes, and one of them may be unplugged.
const READERS: usize = 2;

impl World {
    /// Replaces a node's binary. The node's containers keep running.
    pub(crate) fn install(&mut self, node: usize, released: bool) {
        if self.nodes[node].is_released == released || (released && !self.may_downgrade()) {
            return;
        }

        self.nodes[node].is_released = released;
        self.count(if released { "nodes set back to the released binary" } else { "nodes upgraded" });
        self.kill(node, REPLACED);
    }

    /// Returns the nodes that run a released core.
    pub(crate) fn released(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].is_released).collect()
    }

    /// Returns `true` if a node runs one of the first two releases, or is down in a world with such a release.
    pub(crate) fn runs_early_release(&self, node: usize) -> bool {
        self.nodes[node].core().is_none() && self.options.release.format() <= EARLY_FORMAT_MAX
    }

    /// Returns `true` if a node runs a core that can tell its own isolation from the failure of the other nodes.
    pub(crate) fn knows_isolation(&self, node: usize) -> bool {
        match &self.nodes[node].daemon {
            Some(Daemon::Current(_)) => true,
            Some(Daemon::Released(old)) => old.format() >= Release::Format16.format(),
            None => false,
        }
    }

    /// Upgrades enough nodes for the checkers to read the cluster's state.
    pub(super) fn upgrade_readers(&mut self) {
        let released = self.released();
        let lacking = READERS.saturating_sub(self.nodes.len() - released.len());
        for node in released.into_iter().take(lacking) {
            self.install(node, false);
        }
    }

    /// Records that a node has raised the format. The node had to wait for every member that it knew.
    pub(super) fn note_raise(&mut self, node: usize, format: u16) {
        if let Some(core) = self.nodes[node].core().filter(|_| format > self.options.release.format()) {
            self.latecomers.retain(|id| !core.membership().members().contains_key(id));

            // A node that was downgraded while it was cut off could not announce its release in time either.
            let seems_current = |id: &NodeId| {
                core.membership().members().get(id).is_some_and(|member| member.meta.wire_version >= format)
            };
            let released = self.nodes.iter().filter(|machine| machine.is_released).map(|machine| machine.id);
            self.latecomers.extend(released.filter(seems_current));
        }
    }

    /// Upgrades the nodes that were admitted with a released core before the format was raised, but became members too
    /// late to prevent that. They cannot read the cluster's state, and `shoal status` tells operators to upgrade them.
    pub(crate) fn upgrade_latecomers(&mut self) {
        for node in self.released() {
            if self.latecomers.contains(&self.nodes[node].id) && !self.may_downgrade() {
                Exception::LivenessRelease.record();
                self.count("nodes that joined too late to hold the format");
                self.install(node, false);
            }
        }
    }

    /// Upgrades the nodes of the first release if a node still has a write whose tombstone another node has collected.
    ///
    /// That release repairs intent only while all reports are equal, which a task that keeps failing can prevent. The
    /// version vectors must be equal too, which they never become if no manager has seen all writes of a worker.
    pub(crate) fn upgrade_for_repair(&mut self) {
        if self.options.release.format() != 1 || !self.has_collected_write() {
            return;
        }

        for node in self.released() {
            Exception::LivenessRelease.record();
            self.count("nodes upgraded because their release did not repair intent");
            self.install(node, false);
        }
    }

    /// Returns `true` if any core, current or released, has a write whose tombstone another core has collected.
    fn has_collected_write(&self) -> bool {
        let daemons = self.released().into_iter().filter_map(|node| self.nodes[node].daemon.as_ref());
        let snapshots: Vec<Vec<Record>> = daemons
            .map(|daemon| daemon.snapshot().iter().filter_map(|bytes| Record::decode(bytes).ok()).collect())
            .collect();

        let released = snapshots.iter().flatten().filter_map(|record| {
            let Record::Entry(entry) = record else { return None };
            Some(entry.clone())
        });
        let mut entries = self.up().flat_map(|(_, core)| core.intent().entries()).chain(released);
        entries.any(|entry| {
            entry.version.value.is_some()
                && (self.up().any(|(_, core)| core.intent().is_gone(&entry.key, &entry.version.dot))
                    || snapshots.iter().any(|records| has_collected(records, &entry)))
        })
    }

    /// Restarts the released cores that have another plan and should run a slot of a global job.
    ///
    /// When a global job runs again, early releases keep a cached placement without the nodes where it had completed.
    pub(crate) fn restart_for_global_job(&mut self) {
        let Some((_, core)) = self.up().next() else { return };
        let is_job = |id| core.intent().service(&id).is_some_and(|service| service.spec.mode == Mode::GlobalJob);
        let mut stale = self.released();
        stale.retain(|node| {
            let machine = &self.nodes[*node];
            self.runs_early_release(*node)
                && matches!(&machine.daemon, Some(Daemon::Released(old)) if old.digests().1 != core.plan().digest)
                && core.plan().assignments.of(&machine.id).any(|(service, _)| is_job(service))
        });

        for node in stale {
            Exception::LivenessRelease.record();
            self.count("released cores restarted because they missed a global job");
            self.kill(node, REPLACED);
        }
    }

    /// Returns `true` if a downgrade is still allowed, because the released core can read the format in force.
    pub(super) fn may_downgrade(&self) -> bool {
        let mut records = self.nodes.iter().flat_map(|node| node.disk.records());
        !records.any(|record| raised_format(record).is_some_and(|format| format > self.options.release.format()))
    }
}

/// Returns the format that a record puts in force, if it is such a record.
fn raised_format(record: &[u8]) -> Option<u16> {
    let envelope =
        wire::open_envelope(record, RECORD_BYTES_MAX).ok().filter(|envelope| envelope.kind == FORMAT_RAISED)?;
    let entry: Entry = envelope.read().ok()?;
    wire::decode(entry.version.value.as_ref()?).ok()
}

/// Returns `true` if a snapshot lacks an entry that its collected tombstones cover.
fn has_collected(records: &[Record], entry: &Entry) -> bool {
    let dot = entry.version.dot;
    let covers = |record: &Record| {
        let Record::Collected(counters) = record else { return false };
        counters.iter().any(|(actor, upto)| *actor == dot.actor && *upto >= dot.counter)
    };
    let holds = |record: &Record| matches!(record, Record::Entry(held) if held.version.dot == dot);
    records.iter().any(covers) && !records.iter().any(holds)
}
