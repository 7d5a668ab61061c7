//! Volume claims record which node holds each named volume.
//!
//! A node claims a volume before it creates the volume. A manager can also assign a volume to any node. See
//! `docs/internals/scheduling.md#volumes`.

use alloc::collections::BTreeMap;

use super::service::container::VolumeName;
use crate::crdt::{Register, Version};
use crate::id::NodeId;
use crate::intent::key::Key;
use crate::intent::{Entry, Intent};
use crate::signer::AuthorProof;
use crate::wire;

/// Returns the valid claims in a register, each with the node that it names.
///
/// A node's claim for itself is always valid. A manager's claim for another node is valid until that node releases the
/// volume.
pub(crate) fn claims(register: &Register) -> impl Iterator<Item = (&Version, NodeId)> {
    let is_released = |node, claim: &Version| {
        let mut own = register.versions().iter().filter(move |version| version.dot.actor.node == node);
        own.any(|version| version.value.is_none() && version.stamp > claim.stamp)
    };

    register.versions().iter().filter_map(move |version| {
        let node: NodeId = wire::decode(version.value.as_ref()?).ok()?;
        let by_manager = !matches!(version.proof, AuthorProof::Author(_));
        let is_valid = node == version.dot.actor.node || (by_manager && !is_released(node, version));
        is_valid.then_some((version, node))
    })
}

impl Intent {
    /// Returns the node that holds each named volume.
    pub fn volumes(&self) -> &BTreeMap<VolumeName, NodeId> {
        self.served.volumes()
    }

    /// Returns the volumes that only workers have claimed, without any conflict. A value of `None` means that a worker
    /// has released a volume that a manager had assigned to it.
    pub(crate) fn unconfirmed_volumes(&self) -> &BTreeMap<VolumeName, Option<NodeId>> {
        self.served.unconfirmed_volumes()
    }

    /// Claims a volume for this node.
    pub fn claim_volume(&mut self, wall_ms: u64, name: &VolumeName) -> Entry {
        self.write(wall_ms, Key::volume(name), Some(wire::encode(&self.actor.node)))
    }

    /// Assigns a volume to a node and overwrites all other claims. Only managers may do this.
    pub fn place_volume(&mut self, wall_ms: u64, name: &VolumeName, node: &NodeId) -> Entry {
        self.write(wall_ms, Key::volume(name), Some(wire::encode(node)))
    }

    /// Releases a volume by writing a tombstone over its claim.
    pub fn release_volume(&mut self, wall_ms: u64, name: &VolumeName) -> Entry {
        self.write(wall_ms, Key::volume(name), None)
    }
}
