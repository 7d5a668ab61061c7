//! Verdicts on rollouts: raised from the reports by one manager that is up, the next if that one is lost.
//!
//! Input: the planes after a turn. Output: entries of intent. Any manager may write a verdict, and nodes agree on the
//! greatest; that one manager does it first only saves writes. See `docs/scheduling.md#verdicts`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::Cluster;
use crate::hash;
use crate::id::{NodeId, RolloutId};
use crate::intent::model::service::Service;
use crate::intent::model::update::Ruling;
use crate::membership::member::Member;
use crate::plan::{self, rollout};

/// The managers that write the verdicts on open rollouts, and the changes for which they hold.
#[derive(Debug, Default)]
pub(crate) struct RolloutController {
    changes: VerdictChanges,
    by_rollout: BTreeMap<RolloutId, NodeId>,
}

/// How often what verdicts depend on has changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct VerdictChanges {
    specs: u64,
    verdicts: u64,
    members: u64,
    trust: u64,
    running: u64,
    rollouts: u64,
}

impl Cluster {
    /// Writes the verdicts that follow from what is known here, if that is up to this node. Returns `true` if it wrote
    /// any. `changed` says that the plan may have changed since the last call.
    pub(crate) fn raise_verdicts(&mut self, changed: bool) -> bool {
        let (intent, membership, reports) = (&self.intent, &self.membership, &self.reports);
        let changes = VerdictChanges {
            specs: intent.spec_changes(),
            verdicts: intent.verdict_changes(),
            members: membership.plan_changes(),
            trust: intent.trust_changes(),
            running: reports.running_changes(),
            rollouts: reports.rollout_changes(),
        };
        let acts = self.config.plans && self.gossip.is_settled();
        if !acts || (changes == self.rollout_controller.changes && !changed) {
            return false;
        }
        let before = core::mem::replace(&mut self.rollout_controller.changes, changes);
        self.find_judges((before.members, before.trust) == (changes.members, changes.trust));
        let rulings: Vec<Ruling> = self.intent.rolling().filter_map(|service| self.ruling(service)).collect();
        for ruling in &rulings {
            let entry = self.intent.write_ruling(self.now.wall_ms, ruling);
            self.publish(entry);
        }
        !rulings.is_empty()
    }

    /// Finds the manager that is to write the verdict on each open rollout, or one that comes before this node in any
    /// case: while that one is up, this node need not count anything. `are_same` says that the members have not
    /// changed since the last call.
    fn find_judges(&mut self, are_same: bool) {
        let may = |node: &NodeId| self.membership.members().get(node).is_some_and(|member| self.is_acting(member));
        let rollouts = self.intent.rolling().filter(|_| may(&self.own)).filter_map(|service| Some(service.rollout?.id));
        let rollout_controller = rollouts.filter_map(|rollout| {
            let known = self
                .rollout_controller
                .by_rollout
                .get(&rollout)
                .copied()
                .filter(|judge| are_same || *judge != self.own && may(judge));
            Some((rollout, known.or_else(|| self.judge_of(rollout))?))
        });
        self.rollout_controller.by_rollout = rollout_controller.collect();
    }

    fn ruling(&self, service: &Service) -> Option<Ruling> {
        let rollout =
            service.rollout.filter(|rollout| self.rollout_controller.by_rollout.get(&rollout.id) == Some(&self.own))?;
        debug_assert_eq!(self.judge_of(rollout.id), Some(self.own), "judges are those of the present members");
        rollout::ruling(service, self.intent.verdict(service), self.planes())
    }

    /// Returns the manager that is to write the verdict on a rollout.
    pub fn judge_of(&self, rollout: RolloutId) -> Option<NodeId> {
        self.first_manager(rollout.0)
    }

    /// Returns the manager that is to do what any could do: of those that are up, the first by a hash with `matter`.
    pub(crate) fn first_manager(&self, matter: u64) -> Option<NodeId> {
        let members = self.membership.members().values();
        let managers = members.filter(|member| self.is_acting(member));
        let rank = |node: &NodeId| (hash::rank64("judge", &[&matter.to_be_bytes(), &node.0]), *node);
        managers.map(|member| member.id).min_by_key(rank)
    }

    /// Returns `true` if a member is a manager that is up.
    pub(crate) fn is_acting(&self, member: &Member) -> bool {
        member.state.is_up() && plan::manages(&self.intent, member)
    }
}
