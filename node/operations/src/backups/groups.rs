//! Groups the volumes of one task, so that they are captured at one instant if their schedules have the same times.

use std::collections::BTreeSet;

use shoal_cluster::Views;
use shoal_cluster::intent::model::backups::BackupSpec;
use shoal_cluster::intent::model::home::Home;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::{ServiceSpec, anonymous};

use crate::volumes::anonymous::claimed;

/// The services and the schedules of a cluster, or of a backup of its state.
pub(super) struct Groups<'a> {
    pub(super) services: Vec<&'a ServiceSpec>,
    /// The claimed anonymous volumes that these services mount.
    pub(super) anonymous: Vec<&'a VolumeName>,
    pub(super) homes: Vec<(VolumeName, &'a Home)>,
    pub(super) schedules: Vec<&'a BackupSpec>,
}

impl<'a> Groups<'a> {
    pub(super) fn of(views: &'a Views) -> Self {
        Self {
            services: views.services.iter().map(|service| &service.spec).collect(),
            anonymous: claimed(views).map(|(name, _)| name).collect(),
            homes: views.homes.iter().map(|(name, (_, home))| (name.clone(), home)).collect(),
            schedules: views.backups.schedules.iter().map(|schedule| &schedule.spec).collect(),
        }
    }

    /// Returns the other volumes and the homes of the tasks that mount a volume.
    pub(super) fn companions(&self, name: &VolumeName) -> BTreeSet<VolumeName> {
        let mut companions = BTreeSet::new();
        let of_home = self.homes.iter().find(|(other, _)| other == name).map(|(_, home)| home.service.clone());
        let owner = of_home.or_else(|| anonymous::owner(name).map(|(service, _)| service));
        for spec in self.services.iter().filter(|spec| spec.mounts_volume(name) || owner.as_ref() == Some(&spec.name)) {
            for slot in 1..=spec.replicas.max(1) {
                let of_slot = Some((spec.name.clone(), slot));
                let unnamed = self.anonymous.iter().copied().filter(|other| anonymous::owner(other) == of_slot);
                let mut mounted: Vec<VolumeName> =
                    spec.task.container.volumes_of_slot(slot).chain(unnamed.cloned()).collect();
                for (other, home) in &self.homes {
                    if home.service == spec.name && home.slot.is_none_or(|own| own == slot) {
                        mounted.push(other.clone());
                    }
                }
                if mounted.contains(name) {
                    companions.extend(mounted);
                }
            }
        }
        companions.remove(name);
        companions
    }

    /// Returns a volume, and the volumes that are captured together with it.
    pub(super) fn partners(&self, name: &VolumeName) -> BTreeSet<VolumeName> {
        let mut partners = BTreeSet::from([name.clone()]);
        let mut pending = vec![name.clone()];
        while let Some(name) = pending.pop() {
            for other in self.companions(&name) {
                let is_partner =
                    self.schedules_of(&name).any(|one| self.schedules_of(&other).any(|two| run_together(one, two)));
                if is_partner && partners.insert(other.clone()) {
                    pending.push(other);
                }
            }
        }
        partners
    }

    pub(super) fn schedules_of(&self, name: &VolumeName) -> impl Iterator<Item = &'a BackupSpec> {
        self.schedules.iter().copied().filter(move |spec| spec.volume.as_ref() == Some(name))
    }
}

/// Returns `true` if two schedules always run at the same times, and can share a capture.
pub(super) fn run_together(one: &BackupSpec, other: &BackupSpec) -> bool {
    one.target == other.target && one.cron == other.cron && one.timezone == other.timezone
}
