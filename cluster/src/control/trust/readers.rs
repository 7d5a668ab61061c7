//! Grants each worker the keys of the secrets, configs and encrypted values that its tasks need now, or would need if
//! one node failed. Workers that terminate TLS also get the keys of all certificates and password files, and the node
//! of a volume gets the credentials for its backups.
//!
//! Keys for current tasks are granted in the turn in which the plan changes. Standby keys need one forecast per node
//! that could fail, so that work is spread over several turns. Keys are withdrawn only after all forecasts are done.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::{is_first_manager, keys};
use crate::control::Context;
use crate::id::{NodeId, ObjectId, ServiceId};
use crate::intent::Feature;
use crate::intent::key::Key;
use crate::intent::model::object::DataKind;
use crate::intent::trust::keyring::{DerivedKey, Purpose};
use crate::mutation::{self, Mutation};
use crate::plan::https::terminates_tls;
use crate::plan::placement::{Assignments, Inputs};

/// The number of slots and nodes after which one turn stops simulating failures.
const WORK_MAX: usize = 50_000;

/// The progress of distributing keys for the current plan.
#[derive(Clone, Debug, Default)]
pub(super) struct Readers {
    basis: Option<Basis>,
    /// The rings that this node distributes.
    rings: BTreeSet<ObjectId>,
    /// The keys that the tasks of each service need, and that are derived from one of `rings`.
    keys: BTreeMap<ServiceId, BTreeSet<DerivedKey>>,
    /// The nodes whose failure has not been simulated yet. `None` once unneeded keys have been withdrawn.
    pending_failures: Option<Vec<NodeId>>,
    /// The ids of the keys that workers need, as far as is known so far.
    needed: BTreeSet<(ObjectId, NodeId)>,
}

/// The state from which a distribution was computed. The distribution restarts when this changes.
#[derive(Clone, Debug)]
struct Basis {
    inputs: Arc<Inputs>,
    spec_changes: u64,
    trust_changes: u64,
}

impl Readers {
    /// Grants and withdraws the keys that are derived from the rings which this node distributes.
    pub(super) fn reconcile(&mut self, ctx: &mut Context) {
        let spec_changes = ctx.intent.spec_changes() + ctx.intent.verdict_changes();
        let is_current = self.basis.as_ref().is_some_and(|basis| {
            Arc::ptr_eq(&basis.inputs, ctx.plan.inputs())
                && basis.spec_changes == spec_changes
                && basis.trust_changes == ctx.intent.trust_changes()
        });
        if !is_current {
            *self = Self::start(ctx);
            let assignments = ctx.plan.assignments.clone();
            self.grant_needed(ctx, &assignments);
            self.grant_retries(ctx);
            self.grant_certificates(ctx);
            self.grant_backups(ctx);
        }

        let mut work = 0;
        while work < WORK_MAX
            && let Some(failed) = self.pending_failures.as_mut().and_then(Vec::pop)
        {
            for assignments in ctx.plan.stages_without(&failed) {
                self.grant_needed(ctx, &assignments);
                work += ctx.plan.assignments.len() + ctx.plan.inputs().nodes.len();
            }
        }

        if self.pending_failures.as_ref().is_some_and(Vec::is_empty) {
            self.pending_failures = None;
            self.withdraw_unneeded(ctx);
        }

        // The trust counter is read last, so that the writes above do not restart the distribution.
        let inputs = Arc::clone(ctx.plan.inputs());
        self.basis = Some(Basis { inputs, spec_changes, trust_changes: ctx.intent.trust_changes() });
    }

    fn start(ctx: &Context) -> Self {
        let encrypted = ctx.intent.encrypted();
        let rings: BTreeSet<ObjectId> =
            encrypted.rings().map(|(id, _)| id).filter(|id| keys::is_distributor(ctx, id)).collect();
        if rings.is_empty() {
            return Self::default();
        }

        let nodes = &ctx.plan.inputs().nodes;
        let has_workers = nodes.iter().any(|node| !node.manager);
        let keys = if has_workers { keys_by_service(ctx, &rings) } else { BTreeMap::new() };

        let needs_standby_keys = !keys.is_empty() && !mutation::on(Mutation::StandbyForgotten);
        let failures = if needs_standby_keys { nodes.iter().map(|node| node.id).collect() } else { Vec::new() };
        Self { basis: None, rings, keys, pending_failures: Some(failures), needed: BTreeSet::new() }
    }

    /// Grants workers the keys that they need to run these assignments.
    fn grant_needed(&mut self, ctx: &mut Context, assignments: &Assignments) {
        for (service, keys) in &self.keys {
            let nodes: BTreeSet<NodeId> = assignments.slots(service).map(|(_, node)| node).collect();
            for node in nodes {
                if ctx.intent.role_log().manages(node, false) {
                    continue;
                }

                for key in keys {
                    if self.needed.insert((key.id, node)) {
                        grant(ctx, *key, node);
                    }
                }
            }
        }
    }

    /// Keeps keys on the workers that a service avoids after a start failure, because its slots may return to them.
    ///
    /// A worker can report any failure, so it gets only the keys that it has had before.
    fn grant_retries(&mut self, ctx: &mut Context) {
        let inputs = Arc::clone(ctx.plan.inputs());
        for service in inputs.services.iter() {
            for node in &service.avoided {
                if ctx.intent.role_log().manages(*node, false) {
                    continue;
                }

                for key in self.keys.get(&service.id).into_iter().flatten() {
                    if ctx.intent.encrypted().was_granted(key, node) && self.needed.insert((key.id, *node)) {
                        grant(ctx, *key, *node);
                    }
                }
            }
        }
    }

    /// Grants the workers that terminate TLS the keys of all certificates and password files.
    fn grant_certificates(&mut self, ctx: &mut Context) {
        let labelled = ctx.intent.nodes().values().filter(|node| terminates_tls(false, Some(node)));
        let is_worker =
            |node: &NodeId| !ctx.intent.role_log().manages(*node, false) && !ctx.intent.out().contains_key(node);
        let workers: Vec<NodeId> = labelled.map(|node| node.node).filter(is_worker).collect();
        if workers.is_empty() {
            return;
        }

        let secrets = ctx.intent.data(DataKind::Secret);
        let passwords = ctx.intent.services().filter_map(|service| service.spec.password_secret(secrets));
        let mut ids: Vec<ObjectId> = passwords.map(|secret| secret.id).collect();
        ids.extend(ctx.intent.certificates().stored.iter().map(|certificate| certificate.contents));

        for id in ids {
            let current = ctx.intent.encrypted().current(&id);
            let Some(content) = current.filter(|content| self.rings.contains(&content.ring)) else { continue };

            for node in &workers {
                if self.needed.insert((content.parts, *node)) {
                    grant(ctx, content.into(), *node);
                }
            }
        }
    }

    /// Grants each worker the credentials for the backups of its volumes.
    fn grant_backups(&mut self, ctx: &mut Context) {
        let schedules = ctx.intent.backups().schedules.clone();
        for schedule in schedules.iter() {
            let Some(volume) = &schedule.spec.volume else { continue };
            let Some(node) = ctx.intent.claims().node_of(volume) else { continue };
            if ctx.intent.role_log().manages(node, false) || ctx.intent.out().contains_key(&node) {
                continue;
            }

            if let Some(content) = ctx.intent.encrypted().current(&schedule.id)
                && self.rings.contains(&content.ring)
                && self.needed.insert((content.parts, node))
            {
                grant(ctx, content.into(), node);
            }
        }
    }

    /// Withdraws the keys that workers no longer need.
    ///
    /// A node that is down keeps its keys, because it may return while no manager is up. The record that a node once
    /// had the key of a secret or config is kept until the contents are deleted.
    fn withdraw_unneeded(&self, ctx: &mut Context) {
        let encrypted = ctx.intent.encrypted().clone();
        let is_first_manager = is_first_manager(ctx);

        for (id, grant) in encrypted.all_handed() {
            let node = grant.node;
            let may_return = !ctx.membership.is_up(&node) && !ctx.intent.out().contains_key(&node);
            let is_needed = may_return || self.needed.contains(&(id, node));

            match grant.purpose {
                Purpose::Content(object) => {
                    if let Some(content) = encrypted.stored(&object, &id) {
                        if grant.sealed.is_some() && !is_needed && self.rings.contains(&content.ring) {
                            keys::withdraw_key(ctx, &id, node, grant.purpose);
                        }
                    } else if is_first_manager && ctx.intent.is_removed(&Key::part(&id, 0)) {
                        // A key can arrive before its contents, so only a tombstone shows that the contents are gone.
                        ctx.delete(Key::handed(&id, &node));
                    }
                }
                Purpose::Values(ring) if !is_needed && self.rings.contains(&ring) => {
                    ctx.delete(Key::handed(&id, &node))
                }
                Purpose::Values(_) | Purpose::Ring(_) => {}
            }
        }
    }
}

/// Returns the keys that the tasks of each service need, and that are derived from one of these rings.
fn keys_by_service(ctx: &Context, rings: &BTreeSet<ObjectId>) -> BTreeMap<ServiceId, BTreeSet<DerivedKey>> {
    let encrypted = ctx.intent.encrypted();

    let mut by_service: BTreeMap<ServiceId, BTreeSet<DerivedKey>> = BTreeMap::new();
    for service in ctx.intent.services_with(Feature::Files) {
        let mounted = ctx.intent.in_use(service).flat_map(|spec| encrypted.all_mounted(&spec.task));
        let stored = mounted.filter_map(|content| encrypted.stored(&content.id, &content.parts));
        by_service.entry(service.id).or_default().extend(stored.map(DerivedKey::from));
    }
    for service in ctx.intent.services_with(Feature::EncryptedValues) {
        let keys = ctx.intent.in_use(service).flat_map(|spec| spec.task.value_keys());
        by_service.entry(service.id).or_default().extend(keys);
    }

    for keys in by_service.values_mut() {
        keys.retain(|key| rings.contains(&key.ring));
    }
    by_service.retain(|_, keys| !keys.is_empty());
    by_service
}

/// Grants a node a key, unless the node already has it.
fn grant(ctx: &mut Context, key: DerivedKey, node: NodeId) {
    let DerivedKey { purpose, id, ring } = key;
    if ctx.intent.encrypted().sealed(&id, &node).is_some() {
        return;
    }

    if let Some(ring) = keys::ring(ctx, &ring) {
        keys::grant_key(ctx, &id, node, purpose, &ring.derive(&id.0));
    }
}
