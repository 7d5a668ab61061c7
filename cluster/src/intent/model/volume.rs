//! Claims of volumes: which node each named volume lives on, as that node says, or a manager.
//!
//! Written by the node before it makes the volume; see `docs/scheduling.md#volumes`.

use alloc::collections::BTreeMap;

use super::service::container::VolumeName;
use crate::crdt::{Register, Version};
use crate::id::NodeId;
use crate::intent::key::Key;
use crate::intent::{Entry, Intent};
use crate::signer::AuthorProof;
use crate::wire;

/// Returns the versions of a register that say where a volume lives, with the node. A node claims it for itself; a
/// manager places it on any, and that counts until the node gives it up.
pub(crate) fn claims(register: &Register) -> impl Iterator<Item = (&Version, NodeId)> {
    let given_up = |node, placed: &Version| {
        let mut own = register.versions().iter().filter(move |version| version.dot.actor.node == node);
        own.any(|version| version.value.is_none() && version.stamp > placed.stamp)
    };
    register.versions().iter().filter_map(move |version| {
        let node: NodeId = wire::decode(version.value.as_ref()?).ok()?;
        let by_manager = !matches!(version.proof, AuthorProof::Author(_));
        let counts = node == version.dot.actor.node || by_manager && !given_up(node, version);
        counts.then_some((version, node))
    })
}

impl Intent {
    /// Returns which node each named volume lives on, as the nodes that made them said.
    pub fn volumes(&self) -> &BTreeMap<VolumeName, NodeId> {
        self.served.volumes()
    }

    /// Returns the volumes of which only workers have said where they are, and have said nothing else; without a node
    /// those that were given up where a manager had placed them.
    pub(crate) fn unconfirmed_volumes(&self) -> &BTreeMap<VolumeName, Option<NodeId>> {
        self.served.unconfirmed_volumes()
    }

    /// Claims a volume for this node.
    pub fn claim_volume(&mut self, wall_ms: u64, name: &VolumeName) -> Entry {
        self.write(wall_ms, Key::volume(name), Some(wire::encode(&self.actor.node)))
    }

    /// Places a volume on a node, as a manager, whoever claimed it.
    pub fn place_volume(&mut self, wall_ms: u64, name: &VolumeName, node: &NodeId) -> Entry {
        self.write(wall_ms, Key::volume(name), Some(wire::encode(node)))
    }

    /// Writes a tombstone over the claim of a volume.
    pub fn release_volume(&mut self, wall_ms: u64, name: &VolumeName) -> Entry {
        self.write(wall_ms, Key::volume(name), None)
    }
}
