//! Records that the node of a volume has had its directory. If the directory is missing later, the data is lost or not
//! mounted, and the node must not create it again.
//!
//! For a home, the record has the file system on which its node has last found the path.
//!
//! The record names the identity in the volume's claim, so it lapses when the volume is released or assigned again.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;

use super::home::Home;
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

    /// Records the file system that has the path of a home. Returns `None` if that is known, or if the home is not on
    /// this node.
    pub(crate) fn record_file_system(&mut self, wall_ms: u64, name: &VolumeName, id: u64) -> Option<Entry> {
        let (node, home) = self.homes().get(name)?;
        if *node != self.actor.node || home.file_system == Some(id) {
            return None;
        }

        let claim = Claim { home: Some(Home { file_system: Some(id), ..home.clone() }), ..self.expected_record(name)? };
        Some(self.write(wall_ms, Key::of(Kind::VolumeData, name), Some(extension::encode(&claim))))
    }

    /// Gives a home the file system from its node's record, or else the one from its claim.
    fn refresh_file_system(&mut self, name: &VolumeName) {
        let Some((_, claim)) = self.claim_of(name) else { return };
        let records = self.versions(&Key::of(Kind::VolumeData, name));
        let mut of_holder = records.iter().filter(|record| record.dot.actor.node == claim.node).filter_map(Claim::of);
        let record = of_holder.find(|record| (record.node, record.identity) == (claim.node, claim.identity));

        let file_system = record.unwrap_or(claim).home.and_then(|home| home.file_system);
        if let Some((_, home)) = Arc::make_mut(&mut self.served.homes).get_mut(name) {
            home.file_system = file_system;
        }
    }

    /// Updates the set after the claim or the record of a volume has changed.
    pub(in crate::intent) fn refresh_created_volume(&mut self, key: &Key) {
        let Ok(name) = VolumeName::new(&key.name) else { return };
        if self.homes().contains_key(&name) {
            return self.refresh_file_system(&name);
        }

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
