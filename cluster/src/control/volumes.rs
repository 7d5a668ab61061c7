//! Volumes: one manager confirms where each volume is that a worker claimed, so that no other worker takes it.
//!
//! Input: the planes after a turn. Output: entries of intent. See `docs/scheduling.md#volumes`.

use alloc::vec::Vec;

use crate::Cluster;
use crate::hash;
use crate::id::NodeId;
use crate::intent::model::service::container::VolumeName;

impl Cluster {
    /// Confirms what workers say of their volumes, as far as that is up to this node. Returns `true` if it wrote
    /// anything.
    pub(crate) fn confirm_volumes(&mut self) -> bool {
        // Earlier releases let nodes claim volumes for themselves only.
        if !self.config.plans || !self.gossip.is_settled() || self.intent.format() < 3 {
            return false;
        }
        let matter = |name: &VolumeName| hash::rank64("volume", &[name.as_str().as_bytes()]);
        let said = self.intent.unconfirmed_volumes().iter();
        let own = said.filter(|(name, _)| self.first_manager(matter(name)) == Some(self.own));
        let own: Vec<(VolumeName, Option<NodeId>)> = own.map(|(name, node)| (name.clone(), *node)).collect();
        for (name, node) in &own {
            let entry = match node {
                Some(node) => self.intent.place_volume(self.now.wall_ms, name, node),
                None => self.intent.release_volume(self.now.wall_ms, name),
            };
            self.publish(entry);
        }
        !own.is_empty()
    }
}
