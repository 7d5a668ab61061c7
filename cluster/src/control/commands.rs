//! Commands of operators, checked against the planes and written as intent.

mod objects;
mod ports;
mod trust;

use alloc::collections::BTreeMap;
use alloc::string::ToString;
use alloc::vec::Vec;
use core::fmt;
use core::mem::discriminant;

use crate::Cluster;
use crate::hash;
use crate::id::{NodeId, RolloutId, ServiceId};
use crate::intent::key::Key;
use crate::intent::model::node::{NodeIntent, NodeSpec};
use crate::intent::model::service::container::VolumeName;
use crate::intent::model::service::{Service, ServiceSpec};
use crate::intent::model::update::{Rollout, Verdict};
use crate::io::{Command, CommandError, Receipt};
use crate::limits::SERVICES_MAX;
use crate::mutation::{self, Mutation};
use crate::plan::volumes;
use crate::wire::extension::Extensible;

impl Cluster {
    /// Carries out a command, or returns why not; then nothing was changed.
    pub(crate) fn command(&mut self, command: Command) -> Result<Receipt, CommandError> {
        if mutation::on(Mutation::LoneNodeRefuses) && self.others_count() > 0 && self.others_up_count() == 0 {
            return Err(CommandError::TooManyServices(0));
        }
        if self.is_out() && !command.is_goodbye() {
            return Err(CommandError::Removed);
        }
        if self.intent.signatory().is_none() && !command.is_for_workers() {
            return Err(CommandError::NotManager);
        }
        match command {
            Command::CreateService(spec) => self.create_service(spec),
            Command::UpdateService { id, version, spec } => self.update_service(&id, version, spec),
            Command::RollbackService { id, version, to } => self.rollback_service(&id, version, to),
            Command::RemoveService(id) => self.remove_service(&id),
            Command::UpdateNode { node, version, spec } => self.update_node(node, version, spec),
            Command::RemoveNode { node, force } => self.remove_node(node, force),
            Command::ClaimVolume(name) => self.claim_volume(&name),
            Command::PlaceVolume { name, node } => self.place_volume(&name, node),
            Command::ReleaseVolume(name) => self.release_volume(&name),
            Command::WriteShare { name, options } => self.write_share(&name, options.as_ref()),
            Command::CreateNetwork { new, spec } => self.create_network(new, spec),
            Command::RemoveNetwork(id) => self.remove_network(&id),
            Command::CreateData { kind, new, plain } => self.create_data(kind, new, &plain),
            Command::UpdateData { kind, id, plain } => self.update_data(kind, &id, &plain),
            Command::Trust(command) => self.change_trust(command).map(|()| Receipt::Done),
            Command::LabelData { kind, id, version, labels } => self.label_data(kind, &id, version, labels),
            Command::RemoveData { kind, id } => self.remove_data(kind, &id),
            Command::UpdateSettings { version, verbatim } => self.update_settings(version, verbatim),
            Command::HoldFormat(hold) => self.hold_format(hold),
            Command::HandOver => {
                self.membership.hand_over(self.now.mono);
                Ok(Receipt::Done)
            }
            Command::Leave => {
                self.membership.leave(self.now.mono);
                Ok(Receipt::Done)
            }
            Command::Move { from, to } => {
                self.membership.move_own(from, to, self.now.mono);
                Ok(Receipt::Done)
            }
            Command::Retire => self.retire(),
            Command::Compare { most } => {
                self.gossip(|gossip, replica| gossip.compare(replica, most));
                Ok(Receipt::Done)
            }
        }
    }

    fn create_service(&mut self, mut spec: ServiceSpec) -> Result<Receipt, CommandError> {
        spec.check()?;
        self.check_uses(&spec)?;
        self.check_volumes(None, &spec)?;
        if let Some(taken) = self.intent.service_named(&spec.name) {
            return Err(CommandError::NameTaken(taken.spec.name.clone()));
        }
        if self.intent.service_count() >= SERVICES_MAX {
            return Err(CommandError::TooManyServices(SERVICES_MAX));
        }
        self.publish_ports(None, &mut spec)?;
        let dot = self.intent.next_dot();
        let now_ms = self.now.wall_ms;
        self.write_service(Service {
            id: ServiceId::derive(&dot.actor.node, dot.actor.epoch, dot.counter),
            version: 1,
            index: 0,
            revision: spec.task.revision(),
            created_ms: now_ms,
            updated_ms: now_ms,
            author: self.own,
            rollout: None,
            history: Vec::new(),
            ports_ms: BTreeMap::new(),
            contents: self.contents_of(&spec),
            spec,
        })
    }

    fn update_service(&mut self, id: &ServiceId, named: u64, mut spec: ServiceSpec) -> Result<Receipt, CommandError> {
        spec.check()?;
        self.check_uses(&spec)?;
        let present = self.intent.service(id).ok_or(CommandError::NoSuchService(*id))?;
        let name = &present.spec.name;
        if spec.name != *name {
            return Err(CommandError::Rename { from: name.clone(), to: spec.name });
        }
        check_read("service", name, named, present.index)?;
        self.check_understood(&Key::service(name))?;
        if discriminant(&present.spec.mode) != discriminant(&spec.mode) {
            return Err(CommandError::ModeChange(name.clone()));
        }
        self.check_volumes(Some(present), &spec)?;
        self.publish_ports(Some(present), &mut spec)?;
        let service = self.successor(present, spec, false);
        self.write_service(service)
    }

    /// Writes an earlier version of a service again; the previous one if `to` is absent.
    fn rollback_service(&mut self, id: &ServiceId, named: u64, to: Option<u64>) -> Result<Receipt, CommandError> {
        let present = self.intent.service(id).ok_or(CommandError::NoSuchService(*id))?;
        let name = present.spec.name.clone();
        check_read("service", &name, named, present.index)?;
        self.check_understood(&Key::service(&name))?;
        let kept = match to {
            Some(version) => present.history.iter().find(|kept| kept.version == version),
            None => present.history.first(),
        };
        let Some(kept) = kept else {
            return Err(CommandError::NotKept { name, version: to });
        };
        let gone =
            |missing: CommandError| CommandError::Gone { name, version: kept.version, missing: missing.to_string() };
        let mut spec = kept.spec.clone();
        let usable = self.check_uses(&spec).and_then(|()| self.check_volumes(Some(present), &spec));
        usable.and_then(|()| self.publish_ports(Some(present), &mut spec)).map_err(gone)?;
        let service = self.successor(present, spec, true);
        self.write_service(service)
    }

    /// Returns the next version of a service. A rollout begins if the tasks change, and again if the operator repeats
    /// one that was paused or rolled back, or changes how it is done.
    fn successor(&self, present: &Service, spec: ServiceSpec, backward: bool) -> Service {
        let (verdict, task) = (self.intent.verdict(present), spec.task.revision());
        let stands = match verdict {
            Verdict::Progressing | Verdict::Completed => true,
            Verdict::Paused | Verdict::RolledBack | Verdict::RollbackCompleted | Verdict::RollbackPaused => false,
        };
        // Whoever repeats a revision that was rolled back wants it tried again, whatever else changes: the tasks run
        // another.
        let again = spec == present.spec
            || (spec.update, spec.rollback) != (present.spec.update, present.spec.rollback)
            || verdict.is_back();
        let begins = task != present.spec.task.revision() || (!stands && again);
        let dot = self.intent.next_dot();
        let rollout = Rollout {
            id: RolloutId::derive(&dot.actor.node, dot.actor.epoch, dot.counter),
            started_ms: self.now.wall_ms,
            backward,
        };
        let revision = match (spec.mode.is_job(), begins) {
            (false, _) => task,
            // What the same task completed in an earlier run of the job does not count in this one.
            (true, true) => hash::quick([task, rollout.id.0].into_iter()),
            (true, false) => present.revision,
        };
        let history =
            if spec == present.spec { present.history.clone() } else { present.history_with(verdict.ended(), &spec) };
        Service {
            id: present.id,
            version: present.version.saturating_add(1),
            index: 0,
            revision,
            created_ms: present.created_ms,
            updated_ms: self.now.wall_ms,
            author: self.own,
            rollout: if begins { Some(rollout) } else { present.rollout },
            history,
            ports_ms: self.ports_since(present, &spec),
            contents: self.contents_of(&spec),
            spec,
        }
    }

    fn remove_service(&mut self, id: &ServiceId) -> Result<Receipt, CommandError> {
        let present = self.intent.service(id).ok_or(CommandError::NoSuchService(*id))?;
        let (name, verdict) = (present.spec.name.clone(), verdict_key(present));
        let entry = self.intent.remove_service(self.now.wall_ms, &name);
        self.publish(entry);
        self.forget_verdict(verdict);
        for entry in self.intent.forget_completions(self.now.wall_ms, id, None) {
            self.publish(entry);
        }
        Ok(Receipt::Done)
    }

    fn update_node(&mut self, node: NodeId, named: u64, spec: NodeSpec) -> Result<Receipt, CommandError> {
        spec.check()?;
        if !self.membership.members().contains_key(&node) {
            return Err(CommandError::NoSuchNode(node));
        }
        if self.intent.out().contains_key(&node) {
            return Err(CommandError::NodeRemoved(node));
        }
        let (version, index) = self.intent.nodes().get(&node).map_or((0, 0), |intent| (intent.version, intent.index));
        check_read("node", &node, named, index)?;
        self.check_understood(&Key::node(&node))?;
        let intent = NodeIntent { node, version: version.saturating_add(1), index: 0, removed: false, spec };
        let entry = self.intent.write_node(self.now.wall_ms, &intent);
        self.publish(entry);
        Ok(Receipt::Done)
    }

    /// Refuses volumes of different nodes, unless the service mounts them already: a service whose volumes came to be
    /// on different nodes can still be scaled down or rolled back. Tasks of global services use the volumes of their
    /// own node.
    fn check_volumes(&self, present: Option<&Service>, spec: &ServiceSpec) -> Result<(), CommandError> {
        let container = &spec.task.container;
        if spec.mode.is_global()
            || present.is_some_and(|present| present.spec.task.container.mounts == container.mounts)
        {
            return Ok(());
        }
        match volumes::apart(&self.intent, container) {
            Some([one, other]) => Err(CommandError::VolumesApart { one, other }),
            None => Ok(()),
        }
    }

    fn claim_volume(&mut self, name: &VolumeName) -> Result<Receipt, CommandError> {
        match self.intent.volumes().get(name) {
            Some(node) if *node != self.own => {
                return Err(CommandError::VolumeElsewhere { volume: name.clone(), node: *node });
            }
            Some(_) => {}
            None => {
                let entry = self.intent.claim_volume(self.now.wall_ms, name);
                self.publish(entry);
            }
        }
        Ok(Receipt::Done)
    }

    /// Earlier releases let nodes claim volumes for themselves only.
    fn place_volume(&mut self, name: &VolumeName, node: NodeId) -> Result<Receipt, CommandError> {
        if !self.membership.members().contains_key(&node) {
            return Err(CommandError::NoSuchNode(node));
        }
        if node != self.own {
            self.check_format(3)?;
        }
        let entry = self.intent.place_volume(self.now.wall_ms, name, &node);
        self.publish(entry);
        Ok(Receipt::Done)
    }

    fn release_volume(&mut self, name: &VolumeName) -> Result<Receipt, CommandError> {
        let mounts =
            |spec: &ServiceSpec| !spec.mode.is_global() && spec.task.container.volumes().any(|mounted| mounted == name);
        // If its node is down and given up, the service will create the volume anew: only a volume whose node is up is
        // in use.
        let in_use = self.intent.volumes().get(name).is_some_and(|node| self.membership.is_up(node));
        if in_use && let Some(service) = self.users(mounts).next() {
            return Err(CommandError::VolumeInUse { volume: name.clone(), service: service.spec.name.clone() });
        }
        let holder = self.intent.volumes().get(name);
        if holder.is_some_and(|node| *node != self.own) && self.intent.signatory().is_none() {
            return Err(CommandError::NotManager);
        }
        if holder.is_some() {
            let entry = self.intent.release_volume(self.now.wall_ms, name);
            self.publish(entry);
        }
        Ok(Receipt::Done)
    }

    fn write_service(&mut self, service: Service) -> Result<Receipt, CommandError> {
        self.check_format(service.format())?;
        if !service.spec.placement.spread.iter().all(|spread| spread.attribute().is_plain()) {
            self.check_format(4)?;
        }
        let receipt = Receipt::Service { id: service.id, version: service.version };
        let before = self.intent.service(&service.id).filter(|before| before.rollout != service.rollout);
        let verdict = before.and_then(verdict_key);
        let entry = self.intent.write_service(self.now.wall_ms, &service);
        self.publish(entry);
        self.forget_verdict(verdict);
        Ok(receipt)
    }

    /// Removes the verdict on a rollout that is no longer its service's present one.
    fn forget_verdict(&mut self, key: Option<Key>) {
        if let Some(key) = key.filter(|key| !self.intent.versions(key).is_empty()) {
            let entry = self.intent.write(self.now.wall_ms, key, None);
            self.publish(entry);
        }
    }
}

/// Refuses a write by a client that has not read what it would replace.
fn check_read(what: &'static str, name: &dyn fmt::Display, named: u64, present: u64) -> Result<(), CommandError> {
    if named == present { Ok(()) } else { Err(CommandError::OutOfSequence { what, name: name.to_string(), named }) }
}

fn verdict_key(service: &Service) -> Option<Key> {
    service.rollout.map(|rollout| Key::verdict(&service.id, rollout.id))
}
