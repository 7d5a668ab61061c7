//! Records that the node of a volume has had its directory. If the directory is missing later, the data is lost or not
//! mounted, and the node must not create it again.
//!
//! The record names the identity in the volume's claim, so it lapses when the volume is released or assigned again.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;

use super::service::container::VolumeName;
use super::volume::Claim;
use crate::intent::key::{Key, Kind};
use crate::intent::{Entry, Intent};
use crate::wire::extension;

/// The volumes whose directory has existed on their current node.
pub type CreatedVolumes = Arc<BTreeSet<VolumeName>>;

impl Intent {
    pub fn created_volumes(&self) -> &CreatedVolumes {
        &self.served.created_volumes
    }

    /// Records that this node has the directory of a volume. Returns `None` if that is known, or if the volume is not
    /// assigned to this node.
    pub(crate) fn record_volume_data(&mut self, wall_ms: u64, name: &VolumeName) -> Option<Entry> {
        let claim = self.expected_record(name)?;
        if claim.node != self.actor.node || self.created_volumes().contains(name) {
            return None;
        }
        Some(self.write(wall_ms, Key::of(Kind::VolumeData, name), Some(extension::encode(&claim))))
    }

    /// Updates the set after the claim or the record of a volume has changed.
    pub(in crate::intent) fn refresh_created_volume(&mut self, key: &Key) {
        let Ok(name) = VolumeName::new(&key.name) else { return };
        let records = self.versions(&Key::of(Kind::VolumeData, &name));
        let is_created = self.expected_record(&name).is_some_and(|claim| {
            records
                .iter()
                .any(|record| record.dot.actor.node == claim.node && Claim::of(record).as_ref() == Some(&claim))
        });

        let created = Arc::make_mut(&mut self.served.created_volumes);
        if is_created {
            created.insert(name);
        } else {
            created.remove(&name);
        }
    }

    fn expected_record(&self, name: &VolumeName) -> Option<Claim> {
        self.claim_of(name).map(|(_, claim)| Claim { is_tentative: false, ..claim })
    }
}
