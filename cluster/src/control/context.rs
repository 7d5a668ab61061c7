//! The state that all controllers work on.

use alloc::collections::BTreeMap;
use alloc::string::String;

use crate::clock::{Instant, Now};
use crate::config::Config;
use crate::gossip::{Gossip, Replica};
use crate::hash;
use crate::id::{NodeId, RolloutId, ServiceId};
use crate::intent::key::Key;
use crate::intent::model::deployment::Deployment;
use crate::intent::{Entry, Intent};
use crate::knowledge::{ClockWatch, Coverage, Knowledge, Step};
use crate::membership::Membership;
use crate::membership::member::{Member, MemberState};
use crate::outbox::Outbox;
use crate::plan::placement::Assignments;
use crate::plan::{self, Plan, StateRef};
use crate::reports::Reports;
use crate::reports::standing::Standing;

/// This node's replicated state, the plan derived from it, and the means to publish changes.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    /// The id of this node.
    pub(crate) own: NodeId,
    pub(crate) config: Config,
    /// The time of the input that is being handled.
    pub(crate) now: Now,
    pub(crate) clock: ClockWatch,
    /// The coverage that follows from this node's standing. See [`Self::knowledge`].
    pub(crate) coverage: Coverage,
    /// When this node first judged each canary in its hold.
    pub(crate) holds: BTreeMap<ServiceId, (RolloutId, Instant)>,
    pub(crate) intent: Intent,
    pub(crate) membership: Membership,
    pub(crate) reports: Reports,
    pub(crate) plan: Plan,
    pub(crate) gossip: Gossip,
    pub(crate) outbox: Outbox,
    /// The user whose command is being run, if the command names one.
    pub(crate) user: Option<String>,
    /// The deployment to which the command that is being run belongs.
    pub(crate) deployment: Option<Deployment>,
    /// Whether writes stay in memory. See [`Self::rehearse`] and [`crate::Preview`].
    pub(crate) is_rehearsal: bool,
    /// The assignments of the node that a preview has copied, or `None` outside a preview.
    pub(crate) assigned_before_preview: Option<Assignments>,
}

impl Context {
    pub(crate) fn state(&self) -> StateRef<'_> {
        StateRef { intent: &self.intent, membership: &self.membership, reports: &self.reports, plan: &self.plan }
    }

    /// Runs a gossip operation on this node's replicated state.
    pub(crate) fn with_gossip<T>(&mut self, operation: impl FnOnce(&mut Gossip, &mut Replica<'_>) -> T) -> T {
        let mut replica = Replica {
            own: self.own,
            now: self.now,
            trusts_clock: self.knowledge().doubt_about_clock().is_none(),
            config: &self.config,
            intent: &mut self.intent,
            membership: &self.membership,
            reports: &mut self.reports,
            plan: &self.plan,
            outbox: &mut self.outbox,
        };
        operation(&mut self.gossip, &mut replica)
    }

    /// Persists a write of this node and pushes it to other members.
    pub(crate) fn publish(&mut self, entry: Entry) {
        if !self.is_rehearsal {
            self.with_gossip(|gossip, replica| gossip.publish(replica, entry));
        }
    }

    /// Runs an operation that only writes to intent, and then discards its writes.
    pub(crate) fn rehearse<T>(&mut self, operation: impl FnOnce(&mut Self) -> T) -> T {
        let intent = self.intent.clone();
        let was_rehearsal = core::mem::replace(&mut self.is_rehearsal, true);
        let result = operation(self);
        self.is_rehearsal = was_rehearsal;
        self.intent = intent;
        result
    }

    pub(crate) fn publish_all(&mut self, entries: impl IntoIterator<Item = Entry>) {
        for entry in entries {
            self.publish(entry);
        }
    }

    /// Runs an operation whose writes must reach other members in the order in which it makes them.
    pub(crate) fn in_order<T>(&mut self, operation: impl FnOnce(&mut Self) -> T) -> T {
        self.gossip.set_ordered(true);
        let result = operation(self);
        self.gossip.set_ordered(false);
        result
    }

    /// Writes a tombstone for a key, unless the key has no value.
    pub(crate) fn delete(&mut self, key: Key) {
        if self.intent.versions(&key).iter().any(|version| version.value.is_some()) {
            let entry = self.intent.write(self.now.wall_ms, key, None);
            self.publish(entry);
        }
    }

    /// Returns `true` if this node computes the plan and has caught up with the cluster, so controllers may write.
    pub(crate) fn is_ready(&self) -> bool {
        self.config.plans && self.gossip.is_settled()
    }

    pub(crate) fn standing(&self) -> Standing {
        self.reports.standing(&self.own)
    }

    /// Returns the facts that decide whether this node may take a step that cannot be undone.
    pub(crate) fn knowledge(&self) -> Knowledge {
        Knowledge {
            state: if self.gossip.is_settled() { self.coverage } else { Coverage::CatchingUp },
            has_clock_jumped: self.clock.has_jumped(),
            clock_check: self.clock.check,
            is_clock_settling: self.clock.is_settling(),
        }
    }

    /// Returns `true` if this node knows the replicated state well enough to take a step.
    pub(crate) fn may_take(&self, step: Step) -> bool {
        self.knowledge().doubt(step).is_none()
    }

    /// Returns the time by which records are deleted for their age.
    pub(crate) fn expiry_ms(&self) -> u64 {
        self.knowledge().expiry_ms(self.now.wall_ms)
    }

    /// Tells the other nodes whether this node's clock disagrees with theirs.
    pub(crate) fn report_clock(&mut self) {
        self.reports.report_clock(self.clock.check.disagrees());
    }

    /// Returns `true` if this node was removed from the cluster or has left it permanently.
    pub(crate) fn is_removed(&self) -> bool {
        self.intent.out().contains_key(&self.own)
    }

    /// Returns the number of other members that are up.
    pub(crate) fn others_up_count(&self) -> usize {
        self.membership.members().values().filter(|member| member.state.is_up()).count().saturating_sub(1)
    }

    /// Returns the number of other members that have not left, whether they are up or down.
    pub(crate) fn others_count(&self) -> usize {
        let is_counted = |member: &&Member| member.id != self.own && member.state != MemberState::Left;
        self.membership.members().values().filter(is_counted).count()
    }

    /// Returns the managers that are up, in order of id.
    pub(crate) fn active_managers(&self) -> impl Iterator<Item = NodeId> {
        let members = self.membership.members().values();
        members.filter(|member| self.is_active_manager(member)).map(|member| member.id)
    }

    /// Returns `true` if the member is a manager and is up.
    pub(crate) fn is_active_manager(&self, member: &Member) -> bool {
        member.state.is_up() && plan::manages(&self.intent, member)
    }

    /// Returns the manager that is responsible for a write that any manager could make.
    ///
    /// Hashing `subject` with each manager's id spreads the work over the managers that are up.
    pub(crate) fn responsible_manager(&self, subject: u64) -> Option<NodeId> {
        self.responsible_manager_among(subject, |_| true)
    }

    /// Like [`Self::responsible_manager`], but passes over the managers that cannot make the write.
    pub(crate) fn responsible_manager_among(&self, subject: u64, is_able: impl Fn(&Member) -> bool) -> Option<NodeId> {
        // All releases must choose the same manager, so the label of this hash cannot change.
        let rank = |node: &NodeId| (hash::rank64("judge", &[&subject.to_be_bytes(), &node.0]), *node);
        let able =
            self.membership.members().values().filter(|member| self.is_active_manager(member) && is_able(member));
        able.map(|member| member.id).min_by_key(rank)
    }
}
