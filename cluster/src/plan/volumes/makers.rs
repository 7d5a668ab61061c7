//! Decides which service creates each new volume, so that volumes which one service mounts end up on one node.

use alloc::collections::BTreeMap;
use alloc::collections::btree_map::Entry;
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::{Mounter, VolumeAffinity};
use crate::id::ServiceId;
use crate::intent::Intent;
use crate::intent::model::service::container::VolumeName;
use crate::intent::model::service::mounts::MountClass;

/// The service that creates each volume that does not exist yet.
pub(super) type Makers = BTreeMap<VolumeName, ServiceId>;

/// Returns the affinities of the services whose volumes are all new. Each either creates them or waits.
pub(super) fn affinities(
    intent: &Intent,
    mut mounters: Vec<Mounter<'_>>,
    mut makers: Makers,
) -> BTreeMap<ServiceId, VolumeAffinity> {
    // Nodes of release 0.5.0 go by name alone, and see only the volumes that two services have in common.
    let follows_groups = intent.has_homes();
    if follows_groups {
        // The service that has the least choice of nodes goes first.
        mounters.sort_by_key(|mounter| {
            let mut classes = mounter.container.classified();
            let has_path = classes.any(|(_, class)| matches!(class, MountClass::HostPath(_)));
            Reverse((mounter.service.spec.placement.constraints.len(), has_path))
        });
    }

    let mut groups = Groups::new(&mounters);
    if follows_groups {
        for (volume, maker) in &makers {
            groups.make_wait(volume, *maker);
        }
    }

    for mounter in &mounters {
        let id = mounter.service.id;
        if groups.affinities.contains_key(&id) {
            continue;
        }
        if let Some((volume, maker)) = new_volumes(mounter).find_map(|name| makers.get(&name).map(|it| (name, *it))) {
            groups.affinities.insert(id, VolumeAffinity::Waits { volume, maker });
            continue;
        }

        let Some(first) = new_volumes(mounter).next() else { continue };
        groups.affinities.insert(id, VolumeAffinity::Makes(first));
        for volume in new_volumes(mounter) {
            if follows_groups {
                groups.make_wait(&volume, id);
            }
            makers.insert(volume, id);
        }
    }
    groups.affinities
}

fn new_volumes<'a>(mounter: &'a Mounter<'_>) -> impl Iterator<Item = VolumeName> + 'a {
    mounter.container.volumes_of_slot(mounter.service.spec.slot_numbers().start)
}

/// The services that are connected through new volumes.
struct Groups<'a, 'b> {
    /// The services that mount each volume which has not been visited yet.
    users: BTreeMap<VolumeName, Vec<&'a Mounter<'b>>>,
    affinities: BTreeMap<ServiceId, VolumeAffinity>,
}

impl<'a, 'b> Groups<'a, 'b> {
    fn new(mounters: &'a [Mounter<'b>]) -> Self {
        let mut users: BTreeMap<VolumeName, Vec<_>> = BTreeMap::new();
        for mounter in mounters {
            for volume in new_volumes(mounter) {
                users.entry(volume).or_default().push(mounter);
            }
        }
        Self { users, affinities: BTreeMap::new() }
    }

    /// Makes the services that mount a volume wait for it, and also the services that share other volumes with those.
    fn make_wait(&mut self, volume: &VolumeName, maker: ServiceId) {
        let mut pending = Vec::from([volume.clone()]);
        while let Some(next) = pending.pop() {
            for mounter in self.users.remove(&next).unwrap_or_default() {
                if let Entry::Vacant(entry) = self.affinities.entry(mounter.service.id) {
                    entry.insert(VolumeAffinity::Waits { volume: volume.clone(), maker });
                    pending.extend(new_volumes(mounter));
                }
            }
        }
    }
}
