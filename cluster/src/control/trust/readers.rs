//! Readers: a worker gets the keys of the secrets and configs that its tasks need, or would need if one node were
//! lost.
//!
//! The first kind goes out in the turn in which the plan says so. The second takes a placement for each node: these
//! are spread over turns, and only when all are done is anything taken back.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::Cluster;
use crate::id::{NodeId, ObjectId, ServiceId};
use crate::intent::key::Key;
use crate::intent::trust::keyring::{Content, Purpose};
use crate::mutation::{self, Mutation};
use crate::plan::placement::{Assignments, Inputs};

/// Slots and nodes that are looked at in one turn for losses that could be, at most one loss more.
const WORK_MAX: usize = 50_000;

/// How far this node is with the present plan.
#[derive(Debug, Default)]
pub(super) struct Readers {
    /// The inputs of that plan, and how often services and trust had changed.
    of: Option<(Arc<Inputs>, u64, u64)>,
    /// What each service uses, of the secrets and configs whose rings this node keeps.
    uses: BTreeMap<ServiceId, BTreeSet<ObjectId>>,
    kept: BTreeSet<ObjectId>,
    /// The nodes whose loss is still to be looked at; none once all is done.
    losses: Option<Vec<NodeId>>,
    wanted: BTreeSet<(ObjectId, NodeId)>,
}

impl Cluster {
    /// Hands out and takes back the keys of secrets and configs, as far as this node keeps their rings.
    pub(super) fn keep_readers(&mut self) {
        let changes = (self.intent.spec_changes() + self.intent.verdict_changes(), self.intent.trust_changes());
        let is_same = |(inputs, specs, trust): &(Arc<Inputs>, u64, u64)| {
            Arc::ptr_eq(inputs, self.plan.inputs()) && (*specs, *trust) == changes
        };
        let mut readers = core::mem::take(&mut self.trust_controller.readers);
        if !readers.of.as_ref().is_some_and(is_same) {
            readers = self.begin_readers();
            self.want(&mut readers, &self.plan.assignments.clone());
        }
        let mut work = 0;
        while let Some(lost) = readers.losses.as_mut().filter(|_| work < WORK_MAX).and_then(Vec::pop) {
            self.want(&mut readers, &self.plan.without(&lost));
            work += self.plan.assignments.len() + self.plan.inputs().nodes.len();
        }
        if readers.losses.take_if(|losses| losses.is_empty()).is_some() {
            self.take_back(&readers);
        }
        readers.of = Some((Arc::clone(self.plan.inputs()), changes.0, self.intent.trust_changes()));
        self.trust_controller.readers = readers;
    }

    fn begin_readers(&self) -> Readers {
        let encrypted = self.intent.encrypted();
        let kept: BTreeSet<ObjectId> = encrypted.rings().map(|(id, _)| id).filter(|id| self.keeps(id)).collect();
        if kept.is_empty() {
            return Readers::default();
        }
        let is_kept = |id: &ObjectId| encrypted.contents().get(id).is_some_and(|content| kept.contains(&content.ring));
        let nodes = &self.plan.inputs().nodes;
        let has_workers = nodes.iter().any(|node| !node.manager);
        let uses = self.intent.services().filter(|_| has_workers).map(|service| {
            let files = service.in_use(self.intent.verdict(service)).flat_map(|spec| &spec.task.container.files);
            (service.id, files.map(|file| file.id).filter(is_kept).collect::<BTreeSet<_>>())
        });
        let uses: BTreeMap<_, _> = uses.filter(|(_, files)| !files.is_empty()).collect();
        let foresees = !uses.is_empty() && !mutation::on(Mutation::StandbyForgotten);
        let losses = nodes.iter().filter(|_| foresees).map(|node| node.id).collect();
        Readers { of: None, uses, kept, losses: Some(losses), wanted: BTreeSet::new() }
    }

    /// Hands workers what they need for these assignments.
    fn want(&mut self, readers: &mut Readers, assignments: &Assignments) {
        for (service, files) in &readers.uses {
            let nodes: BTreeSet<NodeId> = assignments.slots(service).map(|(_, node)| node).collect();
            for (id, node) in nodes.into_iter().flat_map(|node| files.iter().map(move |id| (*id, node))) {
                let is_new = !self.intent.role_log().manages(node, false) && readers.wanted.insert((id, node));
                let lacks =
                    |content: &&Content| is_new && self.intent.encrypted().sealed(&content.parts, &node).is_none();
                if let Some(&Content { parts, ring, .. }) = self.intent.encrypted().contents().get(&id).filter(lacks)
                    && let Some(ring) = self.ring(&ring)
                {
                    self.hand(&parts, node, Purpose::Content(id), Some(&ring.derive(&parts.0)));
                }
            }
        }
    }

    /// Takes back what is not wanted. A node that is down keeps what it has: it may come back when no manager is up.
    /// That a node had a key is known until the bytes are replaced.
    fn take_back(&mut self, readers: &Readers) {
        let (encrypted, is_trust_controller) =
            (self.intent.encrypted().clone(), self.first_acting(|_| true) == Some(self.own));
        for (parts, handed) in encrypted.all_handed() {
            let (Purpose::Content(id), node) = (handed.purpose, handed.node) else { continue };
            match encrypted.contents().get(&id).filter(|content| content.parts == parts) {
                Some(content) => {
                    let is_away = !self.membership.is_up(&node) && !self.intent.out().contains_key(&node);
                    let stays =
                        is_away || readers.wanted.contains(&(id, node)) || !readers.kept.contains(&content.ring);
                    if handed.sealed.is_some() && !stays {
                        self.hand(&parts, node, handed.purpose, None);
                    }
                }
                // Unless the key has come before what it opens.
                None if is_trust_controller && self.intent.is_removed(&Key::part(&parts, 0)) => {
                    self.withdraw(Key::handed(&parts, &node));
                }
                None => {}
            }
        }
    }
}
