//! Finds the claims that apply to a slot: those of its named volumes, its anonymous volumes and its host paths.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::home::{self, Home, HomeKind, Homes};
use super::service::container::VolumeName;
use super::service::mounts::MountClass;
use super::service::{Service, ServiceSpec, TaskSpec};
use crate::id::NodeId;
use crate::intent::Intent;
use crate::mutation::{self, Mutation};

/// The locations of all data.
#[derive(Clone, Copy, Debug)]
pub struct Claims<'a> {
    /// The node of each named or anonymous volume.
    pub volumes: &'a BTreeMap<VolumeName, NodeId>,
    pub homes: &'a Homes,
}

impl Intent {
    pub fn claims(&self) -> Claims<'_> {
        Claims { volumes: self.volumes(), homes: self.homes() }
    }
}

impl<'a> Claims<'a> {
    /// Returns the node of a volume or of a home.
    pub fn node_of(self, name: &VolumeName) -> Option<NodeId> {
        self.volumes.get(name).copied().or_else(|| self.homes.get(name).map(|(node, _)| *node))
    }

    /// Returns all volumes and homes that a slot's task needs and that exist, each with its node.
    pub fn of_slot(self, service: &Service, task: &TaskSpec, slot: u32) -> Vec<(VolumeName, NodeId)> {
        [self.named_of_slot(task, slot), self.unnamed_of_slot(service, task, slot)].concat()
    }

    /// Like [`Self::of_slot`], but returns only the anonymous volumes and the homes.
    pub fn unnamed_of_slot(self, service: &Service, task: &TaskSpec, slot: u32) -> Vec<(VolumeName, NodeId)> {
        if !service.spec.stays_with_data() {
            return Vec::new();
        }
        [self.anonymous_of_slot(service, task, slot), self.homes_of_slot(&service.spec, task, slot)].concat()
    }

    pub(crate) fn named_of_slot(self, task: &TaskSpec, slot: u32) -> Vec<(VolumeName, NodeId)> {
        let names = task.container.volumes_of_slot(slot);
        names.filter_map(|name| self.volumes.get(&name).copied().map(|node| (name, node))).collect()
    }

    pub(crate) fn anonymous_of_slot(self, service: &Service, task: &TaskSpec, slot: u32) -> Vec<(VolumeName, NodeId)> {
        if self.volumes.is_empty() || mutation::on(Mutation::AnonymousDataMoved) {
            return Vec::new();
        }

        let from_first = self.volumes.range(service.first_anonymous_name(slot)..);
        let of_slot = from_first.take_while(|(name, _)| service.anonymous_slot(name) == Some(slot));
        let used = of_slot.filter(|(name, _)| self.uses_anonymous(service, task, slot, name));
        used.map(|(name, node)| (name.clone(), *node)).collect()
    }

    /// Returns the homes that tie a slot to a node.
    pub(crate) fn homes_of_slot(self, spec: &ServiceSpec, task: &TaskSpec, slot: u32) -> Vec<(VolumeName, NodeId)> {
        let homes = task.container.classified().filter_map(|(_, class)| self.home(spec, slot, class));
        let local = homes.filter(|(.., home)| home.kind != HomeKind::Shared && !mutation::on(Mutation::HomesIgnored));
        local.map(|(name, node, _)| (name.clone(), node)).collect()
    }

    /// Returns `true` if a slot's task uses an anonymous volume, whether or not the volume has a claim.
    pub fn uses_anonymous(self, service: &Service, task: &TaskSpec, slot: u32, volume: &VolumeName) -> bool {
        service.uses_anonymous(task, slot, volume, |named| !self.volumes.contains_key(named))
    }

    /// Returns the named volume that has taken the place of a slot's anonymous volume.
    pub fn heir(self, service: &Service, task: &TaskSpec, slot: u32, volume: &VolumeName) -> Option<VolumeName> {
        if !service.uses_anonymous(task, slot, volume, |_| true) {
            return None;
        }

        let mut named = self.named_of_slot(task, slot).into_iter().map(|(name, _)| name);
        named.find(|heir| !service.uses_anonymous(task, slot, volume, |other| other != heir))
    }

    /// Returns the home that applies to a slot's mount, with its name and its node.
    pub fn home(
        self,
        spec: &ServiceSpec,
        slot: u32,
        class: MountClass<'_>,
    ) -> Option<(&'a VolumeName, NodeId, &'a Home)> {
        match class {
            MountClass::HostPath(path) => self
                .find(spec, Some(slot), HomeKind::Written, path)
                .or_else(|| self.find(spec, None, HomeKind::Shared, path))
                .or_else(|| self.find(spec, spec.home_slot(slot), HomeKind::Written, path)),
            MountClass::HostFiles(path) => self.find(spec, spec.home_slot(slot), HomeKind::Read, path),
            MountClass::NotData
            | MountClass::HostObject
            | MountClass::Volume(_)
            | MountClass::Anonymous
            | MountClass::Share(_) => None,
        }
    }

    pub(crate) fn find(
        self,
        spec: &ServiceSpec,
        slot: Option<u32>,
        kind: HomeKind,
        path: &str,
    ) -> Option<(&'a VolumeName, NodeId, &'a Home)> {
        if self.homes.is_empty() {
            return None;
        }
        let (name, (node, home)) = self.homes.get_key_value(&home::name(&spec.name, slot, kind, path))?;
        Some((name, *node, home))
    }
}

impl ServiceSpec {
    /// Returns `true` if host paths and anonymous volumes tie the slots to nodes. The tasks of a global service never
    /// move anyway.
    pub fn stays_with_data(&self) -> bool {
        !self.mode.is_global() && !self.allows_moves()
    }

    /// Returns the value of [`Home::slot`] for a new home of a slot.
    pub(crate) fn home_slot(&self, slot: u32) -> Option<u32> {
        (!self.mode.is_job() && !self.allows_many_writers()).then_some(slot)
    }
}
