//! What of the registers counts: the winning value of each, decoded once.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;

use super::format::Formats;
use super::index::index;
use super::key::{Key, Kind};
use super::model::job::Completions;
use super::model::node::{NodeIntent, NodeTimes};
use super::model::object::ServedObjects;
use super::model::service::Service;
use super::model::service::container::VolumeName;
use super::model::update::{Rollout, Ruling, Verdict};
use super::model::verbatim::Settings;
use super::model::volume;
use super::trust::credentials::Trust;
use super::trust::removal::Removals;
use crate::address::BLOCK_COUNT;
use crate::clock::Stamp;
use crate::crdt::{Register, Version};
use crate::hash;
use crate::id::{NodeId, RolloutId, ServiceId};
use crate::signer::AuthorProof;
use crate::wire::extension::FORMAT;
use crate::wire::{self, extension};

/// Services by name and id, and blocks by number.
#[derive(Clone, Debug, Default)]
pub(super) struct Served {
    services: BTreeMap<String, Arc<Service>>,
    /// The names under which an id is served: one, unless its author is broken or hostile.
    ids: BTreeMap<ServiceId, BTreeSet<String>>,
    blocks: BTreeMap<u16, NodeId>,
    /// The numbers of the blocks that each node holds.
    held: BTreeMap<NodeId, BTreeSet<u16>>,
    nodes: BTreeMap<NodeId, NodeIntent>,
    pub(super) node_times: Arc<BTreeMap<NodeId, NodeTimes>>,
    pub(super) removals: Removals,
    volumes: BTreeMap<VolumeName, NodeId>,
    /// Where workers say that volumes are, or are no longer, until a manager has confirmed it.
    unconfirmed_volumes: BTreeMap<VolumeName, Option<NodeId>>,
    pub(super) objects: ServedObjects,
    /// Each verdict with when it was raised first.
    rulings: BTreeMap<(ServiceId, RolloutId), (Ruling, Stamp)>,
    /// What each node says of each job, by the node as it is shown, as in keys.
    completions: BTreeMap<ServiceId, BTreeMap<[u8; 16], Completions>>,
    /// The services whose rollout has not ended.
    rolling: BTreeSet<ServiceId>,
    /// Those whose rollout was taken back.
    back: BTreeSet<ServiceId>,
    pub(super) formats: Formats,
    pub(super) trust: Arc<Trust>,
}

/// Returns `true` if a number is that of a block that can be had.
fn in_pool(number: &u16) -> bool {
    *number < BLOCK_COUNT
}

impl Served {
    pub(super) fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.values()
    }

    pub(super) fn service_count(&self) -> usize {
        self.services.len()
    }

    pub(super) fn service(&self, id: &ServiceId) -> Option<&Service> {
        self.services.get(self.ids.get(id)?.first()?).map(AsRef::as_ref)
    }

    pub(super) fn service_named(&self, folded: &str) -> Option<&Service> {
        self.services.get(folded).map(AsRef::as_ref)
    }

    pub(super) fn blocks(&self) -> impl Iterator<Item = (u16, NodeId)> {
        self.blocks.iter().map(|(&number, &node)| (number, node))
    }

    pub(super) fn block_of(&self, node: &NodeId) -> Option<u16> {
        self.held.get(node)?.first().copied().filter(in_pool)
    }

    pub(super) fn held(&self) -> impl Iterator<Item = (NodeId, u16)> {
        self.held.iter().filter_map(|(&node, numbers)| Some((node, numbers.first().copied().filter(in_pool)?)))
    }

    pub(super) fn nodes(&self) -> &BTreeMap<NodeId, NodeIntent> {
        &self.nodes
    }

    pub(super) fn ruling(&self, service: &ServiceId, rollout: RolloutId) -> Option<(Ruling, Stamp)> {
        self.rulings.get(&(*service, rollout)).copied()
    }

    pub(super) fn rolling(&self) -> impl Iterator<Item = &ServiceId> {
        self.rolling.iter()
    }

    /// Returns `true` if the rollout of a service was taken back by a verdict.
    pub(super) fn is_back(&self, service: &ServiceId) -> bool {
        self.back.contains(service)
    }

    pub(super) fn volumes(&self) -> &BTreeMap<VolumeName, NodeId> {
        &self.volumes
    }

    pub(super) fn unconfirmed_volumes(&self) -> &BTreeMap<VolumeName, Option<NodeId>> {
        &self.unconfirmed_volumes
    }

    pub(super) fn completions(&self, service: &ServiceId) -> impl Iterator<Item = &Completions> {
        self.completions.get(service).into_iter().flat_map(BTreeMap::values)
    }

    /// Returns the jobs of which a node says something.
    pub(super) fn completed_at(&self, node: &NodeId) -> impl Iterator<Item = ServiceId> {
        let node = node.shown();
        self.completions.iter().filter(move |(_, nodes)| nodes.contains_key(&node)).map(|(service, _)| *service)
    }

    /// Follows a change of one register.
    pub(super) fn refresh(&mut self, key: &Key, register: &Register) {
        let needs = match key.kind() {
            Some(Kind::Service) => self.refresh_service(&key.name, register),
            Some(Kind::Node) => self.refresh_node(key, register),
            Some(Kind::Network | Kind::Secret | Kind::Config | Kind::Part) => self.objects.refresh(key, register),
            Some(Kind::Block) => return self.refresh_block(key, register),
            Some(Kind::Verdict) => return self.refresh_ruling(key, register),
            Some(Kind::Volume) => return self.refresh_volume(key, register),
            Some(Kind::Completions) => return self.refresh_completions(key, register),
            Some(Kind::Format) => return self.formats.refresh(key, register),
            Some(Kind::Settings) => {
                register.winner().and_then(|last| extension::decode::<Settings>(last.value.as_ref()?).ok()?.1)
            }
            Some(Kind::Trust | Kind::Certificate | Kind::Shown) => {
                return Arc::make_mut(&mut self.trust).refresh(key, register);
            }
            Some(Kind::Handed) => return self.objects.encrypted.follow_handed(key, register),
            Some(Kind::Content) => return self.objects.encrypted.follow_content(key, register),
            Some(Kind::Share | Kind::RoleLog) | None => return,
        };
        self.formats.note(key, needs);
    }

    /// Returns `true` if this node must leave the tasks of a service as they are, since it does not understand what is
    /// wanted of them.
    pub(super) fn is_frozen(&self, id: &ServiceId) -> bool {
        match self.service(id) {
            Some(service) => self.formats.needed(&Key::service(&service.spec.name)).is_some(),
            // It may be one of those of which not even the id can be read.
            None => self.formats.newer(Kind::Service).any(|key| !self.services.contains_key(&key.name)),
        }
    }

    fn refresh_completions(&mut self, key: &Key, register: &Register) {
        let Some((service, node)) = key.completions_of() else { return };
        let nodes = self.completions.entry(service).or_default();
        match register.winner().and_then(|version| Completions::of(key, version)) {
            Some(said) => nodes.insert(node, said),
            None => nodes.remove(&node),
        };
        if nodes.is_empty() {
            self.completions.remove(&service);
        }
    }

    fn refresh_service(&mut self, name: &str, register: &Register) -> Option<u16> {
        let before = self.services.get(name).map(|service| service.id);
        let needs = self.replace_service(name, register);
        let after = self.services.get(name).map(|service| service.id);
        for id in before.into_iter().chain(after) {
            self.refresh_rolling(&id);
        }
        needs
    }

    /// Records whether the slots of a service move, and whether they went back.
    fn refresh_rolling(&mut self, id: &ServiceId) {
        let rollout =
            self.service(id).filter(|service| !service.spec.mode.is_job()).and_then(|service| service.rollout);
        let ruling =
            |rollout: Rollout| self.ruling(id, rollout.id).map(|(ruling, _)| ruling.verdict).unwrap_or_default();
        let verdict = rollout.map(ruling);
        let (rolls, back) = (verdict.is_some_and(Verdict::is_open), verdict.is_some_and(Verdict::is_back));
        for (services, holds) in [(&mut self.rolling, rolls), (&mut self.back, back)] {
            if holds {
                services.insert(*id);
            } else {
                services.remove(id);
            }
        }
    }

    /// Of concurrent verdicts the greatest counts, whoever raised it.
    fn refresh_ruling(&mut self, key: &Key, register: &Register) {
        let rulings = register.versions().iter().filter_map(|version| Some((ruling_of(key, version)?, version.stamp)));
        let greatest = rulings.max_by_key(|(ruling, stamp)| (*ruling, core::cmp::Reverse(*stamp)));
        let Some(rollout) = key.verdict_of() else { return };
        match greatest {
            Some(greatest) => self.rulings.insert(rollout, greatest),
            None => self.rulings.remove(&rollout),
        };
        self.refresh_rolling(&rollout.0);
    }

    fn replace_service(&mut self, name: &str, register: &Register) -> Option<u16> {
        if let Some(before) = self.services.remove(name)
            && let Some(names) = self.ids.get_mut(&before.id)
        {
            names.remove(name);
            if names.is_empty() {
                self.ids.remove(&before.id);
            }
        }
        let value = register.winner()?.value.as_ref()?;
        let Some((mut service, needs)) = service_of(value).filter(|(now, _)| now.spec.name.folded() == name) else {
            return Some(FORMAT + 1);
        };
        service.index = index(service.version, register);
        self.ids.entry(service.id).or_default().insert(String::from(name));
        self.services.insert(String::from(name), Arc::new(service));
        needs
    }

    /// A node's own word counts only where it says that it has left.
    fn refresh_node(&mut self, key: &Key, register: &Register) -> Option<u16> {
        self.removals.refresh(key, register);
        let mut versions = register.versions().iter().filter(|version| version.value.is_some());
        let winner = versions.find(|version| !is_own_word(version));
        let Some((mut intent, needs)) = winner.and_then(|version| node_of(key, version)) else {
            self.nodes.retain(|node, _| Key::node(node) != *key);
            return None;
        };
        intent.index = index(intent.version, register);
        self.times_of(intent.node).updated_ms = winner?.stamp.wall_ms;
        self.nodes.insert(intent.node, intent);
        needs
    }

    /// Of two claims at the same time a manager's counts, then the later, as of services: there is data behind both.
    fn refresh_volume(&mut self, key: &Key, register: &Register) {
        let Ok(name) = VolumeName::new(&key.name) else { return };
        let best = volume::claims(register).min_by_key(|(version, _)| is_own_word(version));
        let agreed = volume::claims(register)
            .all(|(version, node)| is_own_word(version) && Some(node) == best.map(|best| best.1));
        if agreed && register.winner().is_some() {
            self.unconfirmed_volumes.insert(name.clone(), best.map(|(_, node)| node));
        } else {
            self.unconfirmed_volumes.remove(&name);
        }
        match best {
            Some((_, node)) => self.volumes.insert(name, node),
            None => self.volumes.remove(&name),
        };
    }

    fn refresh_block(&mut self, key: &Key, register: &Register) {
        let Some(number) = key.block_number() else { return };
        let claims =
            register.versions().iter().filter_map(|version| Some((is_own_word(version), claimant_of(version)?)));
        let holder = claims.min_by_key(|(own, node)| (*own, hash::digest("block-claim", &[&node.0]), *node));
        let holder = holder.map(|(_, node)| node);
        let before = match holder {
            Some(node) => self.blocks.insert(number, node),
            None => self.blocks.remove(&number),
        };
        if let Some(before) = before
            && let Some(held) = self.held.get_mut(&before)
        {
            held.remove(&number);
            if held.is_empty() {
                self.held.remove(&before);
            }
        }
        if let Some(node) = holder {
            self.held.entry(node).or_default().insert(number);
            let claim = register.versions().iter().find(|version| version.dot.actor.node == node);
            self.times_of(node).created_ms = claim.map_or(0, |claim| claim.stamp.wall_ms);
        }
    }

    fn times_of(&mut self, node: NodeId) -> &mut NodeTimes {
        Arc::make_mut(&mut self.node_times).entry(node).or_default()
    }
}

/// Returns what a version wants of a node; none if it is a tombstone, of another node than the key's, or nothing that
/// an operator could have declared.
pub(super) fn node_of(key: &Key, version: &Version) -> Option<(NodeIntent, Option<u16>)> {
    let read = extension::decode::<NodeIntent>(version.value.as_ref()?).ok()?;
    (Key::node(&read.0.node) == *key && read.0.spec.check().is_ok()).then_some(read)
}

/// Returns a service as far as this code understands it; none if it cannot be read, or is one that no operator of this
/// release could have declared.
fn service_of(value: &[u8]) -> Option<(Service, Option<u16>)> {
    let read = extension::decode::<Service>(value).ok()?;
    let history = read.0.history.iter().all(|kept| kept.spec.check().is_ok());
    (read.0.spec.check().is_ok() && history).then_some(read)
}

/// Returns the verdict in a version; none if it is a tombstone or on another rollout than the key's.
fn ruling_of(key: &Key, version: &Version) -> Option<Ruling> {
    let (ruling, _): (Ruling, _) = extension::decode(version.value.as_ref()?).ok()?;
    (Key::verdict(&ruling.service, ruling.rollout) == *key).then_some(ruling)
}

/// Returns `true` if only its author vouches for a version: a worker takes nothing from a manager.
fn is_own_word(version: &Version) -> bool {
    matches!(version.proof, AuthorProof::Author(_))
}

/// Returns the node that claims a block for itself; a claim for another node does not count.
fn claimant_of(version: &Version) -> Option<NodeId> {
    wire::decode(version.value.as_ref()?).ok().filter(|node| *node == version.dot.actor.node)
}
