//! Switches nodes between the previous release and the current core.

use std::time::Duration;

use shoal_cluster::intent::Entry;
use shoal_cluster::limits::RECORD_BYTES_MAX;
use shoal_cluster::wire::extension::FORMAT_OLDEST;
use shoal_cluster::{NodeId, wire};

use super::World;
use crate::checkers::exceptions::Exception;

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

    /// Checks that the previous release has activated its format in the turn in which it has created the cluster.
    ///
    /// The real transport keeps the two releases apart below that format, and the simulator does not model this.
    pub(super) fn check_new_cluster(&mut self, node: usize) {
        if self.at_us == 0 && self.nodes[node].is_released && !self.options.current_only {
            let format = self.core(node).map(|core| core.intent().stored_format());
            assert_eq!(format, Some(FORMAT_OLDEST), "a mixed cluster uses the format of the previous release");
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
        if let Some(core) = self.nodes[node].core().filter(|_| format > FORMAT_OLDEST) {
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
                Exception::LivenessLatecomer.record();
                self.count("nodes that joined too late to hold the format");
                self.install(node, false);
            }
        }
    }

    /// Returns `true` if a downgrade is still allowed, because the released core can read the format in force.
    pub(super) fn may_downgrade(&self) -> bool {
        let mut records = self.nodes.iter().flat_map(|node| node.disk.records());
        !records.any(|record| raised_format(record).is_some_and(|format| format > FORMAT_OLDEST))
    }
}

/// Returns the format that a record puts in force, if it is such a record.
fn raised_format(record: &[u8]) -> Option<u16> {
    let envelope =
        wire::open_envelope(record, RECORD_BYTES_MAX).ok().filter(|envelope| envelope.kind == FORMAT_RAISED)?;
    let entry: Entry = envelope.read().ok()?;
    wire::decode(entry.version.value.as_ref()?).ok()
}
