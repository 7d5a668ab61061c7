//! Caches the decoded winning value of each register, so that readers do not decode it again.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::features::FeatureIndex;
use super::format::Formats;
use super::index::index;
use super::key::{Key, Kind};
use super::model::backups::Backups;
use super::model::canary::Phase;
use super::model::certificates::Certificates;
use super::model::deployment::Undo;
use super::model::edits::{self, Merged};
use super::model::home::Homes;
use super::model::image_tag::ImageTags;
use super::model::job::Completions;
use super::model::monitoring::Monitoring;
use super::model::node::{NodeIntent, NodeTimes};
use super::model::object::ServedObjects;
use super::model::release::Release;
use super::model::rollback::PlanLabels;
use super::model::runs::Runs;
use super::model::service::Service;
use super::model::service::container::VolumeName;
use super::model::service::merge::Branch;
use super::model::stored::StoredService;
use super::model::table::Table;
use super::model::update::{Outcome, Ruling, Verdict};
use super::model::verbatim::Settings;
use super::model::volume::{self, Claim};
use super::model::volume_data::CreatedVolumes;
use super::trust::credentials::Trust;
use super::trust::removal::Removals;
use crate::address::BLOCK_COUNT;
use crate::clock::Stamp;
use crate::crdt::{Register, Version};
use crate::hash;
use crate::id::{NodeId, RolloutId, ServiceId};
use crate::mutation::{self, Mutation};
use crate::signer::AuthorProof;
use crate::wire::extension::FORMAT;
use crate::wire::{self, extension};

/// The decoded objects and their lookup indexes.
#[derive(Clone, Debug, Default)]
pub(super) struct Served {
    services: BTreeMap<String, Arc<Service>>,
    /// The same services by id and name. An id has exactly one name unless its author is faulty or malicious.
    ids: BTreeMap<ServiceId, BTreeMap<String, Arc<Service>>>,
    pub(super) features: FeatureIndex,
    /// The services that are merged from concurrent versions, and whether those versions conflict.
    merged: BTreeMap<String, bool>,
    blocks: BTreeMap<u16, NodeId>,
    /// The numbers of the blocks that each node owns.
    held: BTreeMap<NodeId, BTreeSet<u16>>,
    nodes: BTreeMap<NodeId, NodeIntent>,
    pub(super) node_times: Arc<BTreeMap<NodeId, NodeTimes>>,
    pub(super) removals: Removals,
    volumes: BTreeMap<VolumeName, NodeId>,
    pub(super) homes: Homes,
    /// The claims and releases that a manager has yet to confirm.
    unconfirmed_volumes: BTreeMap<VolumeName, Option<Claim>>,
    pub(super) created_volumes: CreatedVolumes,
    pub(super) objects: ServedObjects,
    /// The verdict of each rollout and the time when it was first reached.
    rulings: BTreeMap<(ServiceId, RolloutId), (Ruling, Stamp)>,
    /// The completions of each job, by the short id of the node.
    completions: BTreeMap<ServiceId, BTreeMap<[u8; 16], Completions>>,
    /// The merged runs of each scheduled job.
    runs: BTreeMap<ServiceId, Runs>,
    /// The services on which another verdict can follow.
    undecided: BTreeSet<ServiceId>,
    pub(super) formats: Formats,
    pub(super) image_tags: ImageTags,
    pub(super) backups: Backups,
    pub(super) deployments: Table<Undo>,
    pub(super) releases: Table<Release>,
    pub(super) monitoring: Monitoring,
    pub(super) certificates: Certificates,
    pub(super) trust: Arc<Trust>,
}

/// Returns `true` if a block with this number exists in the address pool.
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
        self.ids.get(id)?.values().next().map(AsRef::as_ref)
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

    pub(super) fn undecided(&self) -> impl Iterator<Item = &ServiceId> {
        self.undecided.iter()
    }

    pub(super) fn volumes(&self) -> &BTreeMap<VolumeName, NodeId> {
        &self.volumes
    }

    pub(super) fn unconfirmed_volumes(&self) -> &BTreeMap<VolumeName, Option<Claim>> {
        &self.unconfirmed_volumes
    }

    pub(super) fn completions(&self, service: &ServiceId) -> impl Iterator<Item = &Completions> {
        self.completions.get(service).into_iter().flat_map(BTreeMap::values)
    }

    /// Returns the jobs for which a node has recorded completions.
    pub(super) fn completed_at(&self, node: &NodeId) -> impl Iterator<Item = ServiceId> {
        let node = node.shown();
        self.completions.iter().filter(move |(_, nodes)| nodes.contains_key(&node)).map(|(service, _)| *service)
    }

    /// Returns the services for which runs are stored.
    pub(super) fn with_runs(&self) -> impl Iterator<Item = ServiceId> {
        self.runs.keys().copied()
    }

    /// Updates the cache after a register has changed.
    pub(super) fn refresh(&mut self, key: &Key, register: &Register) {
        let needs = match key.kind() {
            Some(Kind::Service) => self.refresh_service(&key.name, register),
            Some(Kind::Node) => self.refresh_node(key, register),
            Some(Kind::Network | Kind::Secret | Kind::Config | Kind::Part) => self.objects.refresh(key, register),
            Some(Kind::Block) => return self.refresh_block(key, register),
            Some(Kind::Verdict) => return self.refresh_ruling(key, register),
            Some(Kind::Volume) => return self.refresh_volume(key, register),
            Some(Kind::Completions) => return self.refresh_completions(key, register),
            Some(Kind::Runs) => return self.refresh_runs(key, register),
            Some(Kind::Format) => return self.formats.refresh(key, register),
            Some(Kind::Settings) => edits::merge::<Settings>(register.versions()).and_then(|merged| merged.needs),
            Some(Kind::RemovedObject) => return self.objects.removed.refresh(key, register),
            Some(Kind::Trust | Kind::Certificate | Kind::Shown) => {
                return Arc::make_mut(&mut self.trust).refresh(key, register);
            }
            Some(Kind::Handed) => return self.objects.encrypted.refresh_handed(key, register),
            Some(Kind::Content) => return self.objects.encrypted.refresh_content(key, register),
            Some(Kind::ContentVersion) => return self.objects.encrypted.versions.refresh(key, register),
            Some(Kind::BackupTarget) => return self.backups.targets.refresh(key, register),
            Some(Kind::BackupSchedule) => return self.backups.schedules.refresh(key, register),
            Some(Kind::BackupResult) => return self.backups.results.refresh(key, register),
            Some(Kind::Undo) => return self.deployments.refresh(key, register),
            Some(Kind::Release) => return self.releases.refresh(key, register),
            Some(Kind::ImageTag) => return self.image_tags.refresh(key, register),
            Some(Kind::Receiver) => return self.monitoring.receivers.refresh(key, register),
            Some(Kind::Delivery) => return self.monitoring.deliveries.refresh(key, register),
            Some(Kind::SentAlert) => return self.monitoring.alerts.refresh(key, register),
            Some(Kind::Login) => return self.monitoring.logins.refresh(key, register),
            Some(Kind::Grant) => return self.monitoring.grants.refresh(key, register),
            Some(Kind::AcmeSettings) => return self.certificates.settings.refresh(key, register),
            Some(Kind::AcmeAccount) => return self.certificates.accounts.refresh(key, register),
            Some(Kind::AcmeOrder) => return self.certificates.orders.refresh(key, register),
            Some(Kind::HttpsCertificate) => return self.certificates.stored.refresh(key, register),
            Some(Kind::CertificateZone) => return self.certificates.zones.refresh(key, register),
            Some(Kind::TxtRecord) => return self.certificates.txt_records.refresh(key, register),
            Some(Kind::InternalRoot) => return self.certificates.roots.refresh(key, register),
            Some(Kind::SuggestedRenewal) => return self.certificates.renewals.refresh(key, register),
            Some(Kind::Share | Kind::RoleLog | Kind::VolumeData) | None => return,
        };

        self.formats.note(key, needs);
    }

    /// Returns `true` if this node cannot fully decode a service and must therefore leave its tasks unchanged.
    pub(super) fn is_frozen(&self, id: &ServiceId) -> bool {
        match self.service(id) {
            Some(service) => self.formats.needed(&Key::service(&service.spec.name)).is_some(),
            // The id may belong to a service that cannot be decoded at all.
            None => self.formats.newer(Kind::Service).any(|key| !self.services.contains_key(&key.name)),
        }
    }

    fn refresh_completions(&mut self, key: &Key, register: &Register) {
        let Some((service, node)) = key.completions_of() else { return };
        let nodes = self.completions.entry(service).or_default();
        match register.winner().and_then(|version| Completions::of(key, version)) {
            Some(completions) => nodes.insert(node, completions),
            None => nodes.remove(&node),
        };

        if nodes.is_empty() {
            self.completions.remove(&service);
        }
    }

    fn refresh_runs(&mut self, key: &Key, register: &Register) {
        let Some(id) = key.runs_of() else { return };
        match Runs::of(register) {
            Some(runs) => self.runs.insert(id, runs),
            None => self.runs.remove(&id),
        };

        for (name, job) in self.ids.get_mut(&id).into_iter().flatten() {
            if job.scheduled.is_some() {
                Arc::make_mut(job).apply_runs(self.runs.get(&id).cloned().unwrap_or_default());
                self.services.insert(name.clone(), Arc::clone(job));
                self.features.refresh(name, Some(&*job));
            }
        }
    }

    fn refresh_service(&mut self, name: &str, register: &Register) -> Option<u16> {
        let before = self.services.get(name).map(|service| service.id);
        let needs = self.replace_service(name, register);
        let after = self.services.get(name).map(|service| service.id);
        self.features.refresh(name, self.services.get(name));

        for id in before.into_iter().chain(after) {
            self.refresh_undecided(&id);
        }
        needs
    }

    fn refresh_undecided(&mut self, id: &ServiceId) {
        if self.service(id).is_some_and(|service| !self.outcome(service).is_final()) {
            self.undecided.insert(*id);
        } else {
            self.undecided.remove(id);
        }
    }

    fn refresh_ruling(&mut self, key: &Key, register: &Register) {
        let rulings = register.versions().iter().filter_map(|version| Some((ruling_of(key, version)?, version.stamp)));
        let is_promoted = rulings.clone().any(|(ruling, _)| ruling.canary == Phase::Promoted);
        let mut greatest = rulings.max_by_key(|(ruling, stamp)| (ruling.rank(), core::cmp::Reverse(*stamp)));

        // A promotion by an operator counts on any manager.
        if let Some((ruling, _)) = &mut greatest
            && ruling.verdict == Verdict::Progressing
            && is_promoted
        {
            ruling.canary = Phase::Promoted;
        }

        let Some(rollout) = key.verdict_of() else { return };
        match greatest {
            Some(greatest) => self.rulings.insert(rollout, greatest),
            None => self.rulings.remove(&rollout),
        };
        self.refresh_undecided(&rollout.0);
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

        self.merged.remove(name);

        let value = register.winner()?.value.as_ref()?;
        let Some((mut service, mut needs)) = service_of(value).filter(|(now, _)| now.spec.name.folded() == name) else {
            return Some(FORMAT + 1);
        };

        if let Some((merged, merged_needs)) = self.merge_versions(&service, register) {
            self.merged.insert(String::from(name), merged.has_conflict);
            service = merged.service;
            needs = merged_needs;
        }

        if let Some(plan_labels) = self.rollback_of(&service) {
            service.apply_rollback(plan_labels);
        }

        service.index = index(service.version, register);
        service.scheduled.take_if(|_| !service.spec.mode.is_job());
        if service.scheduled.is_some() {
            service.apply_runs(self.runs.get(&service.id).cloned().unwrap_or_default());
        }

        let service = Arc::new(service);
        self.ids.entry(service.id).or_default().insert(String::from(name), Arc::clone(&service));
        self.services.insert(String::from(name), service);
        needs
    }

    /// Merges the concurrent versions of the service that has won a register, and returns the newer format that they
    /// need, if any. Returns `None` if the winner applies as it is, as it does in all formats that record no changes.
    fn merge_versions(&self, winner: &Service, register: &Register) -> Option<(Branch, Option<u16>)> {
        if register.versions().len() < 2 || mutation::on(Mutation::LaterServiceWins) {
            return None;
        }

        let mut branches = Vec::new();
        let mut needs = None;
        let mut has_other_service = false;
        for version in register.versions().iter().rev() {
            let Some(value) = &version.value else { continue };
            match service_of(value) {
                Some((service, newer)) if service.id == winner.id && service.spec.name == winner.spec.name => {
                    needs = needs.max(newer);
                    // The verdict on a first version is deleted by a concurrent update, and needs format 19.
                    let outcome = if service.rollout.is_some() { self.outcome(&service) } else { Outcome::DONE };
                    branches.push(Branch::new(service, version, outcome.ended()));
                }
                Some(_) | None => has_other_service = true,
            }
        }
        if branches.len() < 2 || branches.iter().all(|branch| branch.service.changes.is_empty()) {
            return None;
        }

        let mut merged = branches.into_iter().reduce(Branch::merge)?;
        merged.has_conflict |= has_other_service;
        Some((merged, needs))
    }

    /// Returns `true` if a register has concurrent versions of a service, and all their changes apply.
    pub(super) fn is_merged_cleanly(&self, key: &Key) -> bool {
        key.kind() == Some(Kind::Service) && self.merged.get(&key.name) == Some(&false)
    }

    /// Returns the key of the service that must be read again because this key of a verdict has changed.
    pub(super) fn affected_by_verdict(&self, key: &Key) -> Option<Key> {
        let service = self.service(&key.verdict_of()?.0)?;
        let name = &service.spec.name;
        let is_or_was_back = service.failed_update().is_some() || self.verdict(service).is_back();
        (is_or_was_back || self.merged.contains_key(name.folded())).then(|| Key::service(name))
    }

    /// Returns how to restore the labels of a service, if a verdict has rolled it back.
    fn rollback_of(&self, service: &Service) -> Option<PlanLabels> {
        let (ruling, _) = self.ruling(&service.id, service.rollout?.id)?;
        let plan_labels = if ruling.basis.is_some() { PlanLabels::Restore } else { PlanLabels::Keep };
        self.verdict(service).is_back().then_some(plan_labels)
    }

    pub(super) fn verdict(&self, service: &Service) -> Verdict {
        if service.rollout.is_some() { self.outcome(service).verdict } else { Verdict::Completed }
    }

    pub(super) fn outcome(&self, service: &Service) -> Outcome {
        if service.spec.mode.is_job() {
            return Outcome::DONE;
        }

        match self.ruling(&service.id, service.rollout_id()) {
            Some((ruling, _)) => ruling.outcome(),
            None if service.rollout.is_some() => Verdict::Progressing.into(),
            // Without a rollout, the history has only versions with the same tasks.
            None => Outcome { verdict: Verdict::Completed, has_worked: service.base().is_some() },
        }
    }

    /// A worker's write to its own register can only record that it has left. It never changes the node's spec.
    fn refresh_node(&mut self, key: &Key, register: &Register) -> Option<u16> {
        self.removals.refresh(key, register);
        let versions = register.versions().iter().filter(|version| version.value.is_some() && !is_by_worker(version));
        let winner = versions.clone().next();
        let valid = versions.take_while(|version| node_of(key, version).is_some());
        let Some(Merged { record: mut intent, needs, .. }) = edits::merge::<NodeIntent>(valid) else {
            self.nodes.retain(|node, _| Key::node(node) != *key);
            return None;
        };

        intent.index = index(intent.version, register);
        self.times_of(intent.node).updated_ms = winner?.stamp.wall_ms;
        self.nodes.insert(intent.node, intent);
        needs
    }

    fn refresh_volume(&mut self, key: &Key, register: &Register) {
        let Ok(name) = VolumeName::new(&key.name) else { return };
        let best = volume::winner(register).map(|(_, claim)| claim);
        let best_node = best.as_ref().map(|claim| claim.node);

        let all_await_confirmation = volume::claims(register)
            .all(|(version, claim)| (is_by_worker(version) || claim.is_tentative) && Some(claim.node) == best_node);
        if all_await_confirmation && register.winner().is_some() {
            self.unconfirmed_volumes.insert(name.clone(), best.clone());
        } else {
            self.unconfirmed_volumes.remove(&name);
        }

        self.volumes.remove(&name);
        if self.homes.contains_key(&name) {
            Arc::make_mut(&mut self.homes).remove(&name);
        }
        match best {
            Some(Claim { node, home: Some(home), .. }) => {
                Arc::make_mut(&mut self.homes).insert(name, (node, home));
            }
            Some(Claim { node, home: None, .. }) => {
                self.volumes.insert(name, node);
            }
            None => {}
        }
    }

    fn refresh_block(&mut self, key: &Key, register: &Register) {
        let Some(number) = key.block_number() else { return };
        let claims =
            register.versions().iter().filter_map(|version| Some((is_by_worker(version), claimant_of(version)?)));
        let holder =
            claims.min_by_key(|(by_worker, node)| (*by_worker, hash::digest("block-claim", &[&node.0]), *node));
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

/// Decodes a node spec, along with the newer format that it needs, if any. Returns `None` for a tombstone, an invalid
/// spec, or a spec of a node that does not match the key.
pub(super) fn node_of(key: &Key, version: &Version) -> Option<(NodeIntent, Option<u16>)> {
    let (intent, needs) = extension::decode::<NodeIntent>(version.value.as_ref()?).ok()?;
    let is_valid = Key::node(&intent.node) == *key && intent.spec.check().is_ok();
    is_valid.then_some((intent, needs))
}

/// Decodes a service as far as this release understands it, along with the newer format that it needs, if any. Returns
/// `None` if the value cannot be decoded or this release considers it invalid.
fn service_of(value: &[u8]) -> Option<(Service, Option<u16>)> {
    let (StoredService { service }, needs) = extension::decode(value).ok()?;
    let is_valid = service.spec.check().is_ok() && service.history.iter().all(|kept| kept.spec.check().is_ok())
        // Only a verdict rolls a service back.
        && service.failed_update().is_none();
    is_valid.then_some((service, needs))
}

/// Decodes a verdict. Returns `None` for a tombstone or a verdict on a rollout that does not match the key.
fn ruling_of(key: &Key, version: &Version) -> Option<Ruling> {
    let (ruling, _): (Ruling, _) = extension::decode(version.value.as_ref()?).ok()?;
    (Key::verdict(&ruling.service, ruling.rollout) == *key).then_some(ruling)
}

/// Returns `true` if a version was signed as a worker. Such a version never wins over a manager's.
pub(super) fn is_by_worker(version: &Version) -> bool {
    matches!(version.proof, AuthorProof::Author(_))
}

/// Returns the node that claims a block. A claim on behalf of another node is ignored.
fn claimant_of(version: &Version) -> Option<NodeId> {
    wire::decode(version.value.as_ref()?).ok().filter(|node| *node == version.dot.actor.node)
}
