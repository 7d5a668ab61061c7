//! Merges the records of other members, and refutes wrong records of this node.

use alloc::sync::Arc;

use super::member::{Member, MemberState};
use super::message::{Body, Update, is_plausible};
use super::suspicion::Suspicion;
use super::{Membership, MembershipAction};
use crate::clock::Instant;
use crate::id::NodeId;
use crate::io::Event;
use crate::limits::NODES_MAX;
use crate::mutation::{self, Mutation};

/// A refutation is late if it takes longer than the suspicion timeout divided by this number.
const LATE_DIVISOR: u32 = 4;

impl Membership {
    /// Merges an update received from `from`, and forwards it if it is new and `spread` is set.
    ///
    /// Returns `true` if the update is an outdated record of this node.
    pub(super) fn learn(&mut self, now: Instant, from: NodeId, update: Update, spread: bool) -> bool {
        let Update { mut member, accuser } = update;
        if member.id == self.own.id {
            return self.refute_if_wrong(now, &member);
        }
        if self.is_outsider(&member.id) || (member.has_shut_down() && !self.may_witness_shutdown(&member, from)) {
            return false;
        }

        let known = self.members.get(&member.id);
        if let Some(known) = known.filter(|_| mutation::on(Mutation::AddressKept)) {
            Arc::make_mut(&mut member.meta).gossip = known.meta.gossip;
        }
        if !is_plausible(&member, known.map_or(0, |known| known.incarnation)) {
            return false;
        }

        match known {
            None if self.members.len() >= NODES_MAX => {}
            None => self.accept(now, from, member, accuser, spread),
            Some(known) if member.supersedes(known) => {
                if known.state.is_up() && member.state == MemberState::Down {
                    self.suspect_before_down(now, member);
                } else {
                    self.accept(now, from, member, accuser, spread);
                }
            }
            Some(known) if known.state == MemberState::Suspect && member == *known => {
                self.confirm(now, member, accuser)
            }
            Some(_) => {}
        }
        false
    }

    /// Checks another node's record of this node, and refutes it with a higher incarnation if it would win.
    ///
    /// Returns `true` if the record differs from the current one.
    fn refute_if_wrong(&mut self, now: Instant, claim: &Member) -> bool {
        if !is_plausible(claim, self.own.incarnation) {
            return false;
        }

        self.was_down |= !claim.state.is_up() && claim.meta.epoch < self.own.meta.epoch;
        if claim.supersedes(&self.own) && !mutation::on(Mutation::MissingRefutation) {
            self.own.incarnation = claim.incarnation.saturating_add(1);
            self.publish_own(now);
            if claim.state != MemberState::Alive {
                self.health.worse(1);
                self.act(MembershipAction::Notify(Event::Refuted(self.own.incarnation)));
            }
        }

        *claim != self.own
    }

    /// Stores this node's changed record, persists it and then spreads it.
    pub(super) fn publish_own(&mut self, now: Instant) {
        let before = self.members.insert(self.own.id, self.own.clone());
        self.count_change(before.as_ref(), &self.own.clone());
        if !mutation::on(Mutation::IncarnationNotPersisted) {
            self.act(MembershipAction::Persist(self.own.clone()));
        }
        self.updates.push(now, self.own_update());
    }

    pub(super) fn own_update(&self) -> Update {
        Update { member: self.own.clone(), accuser: self.own.id }
    }

    pub(super) fn count_change(&mut self, before: Option<&Member>, after: &Member) {
        self.changes += 1;

        let same_for_plan = |before: &Member| {
            (before.state == after.state || (before.state.is_up() && after.state.is_up())) && before.meta == after.meta
        };
        if !before.is_some_and(same_for_plan) {
            self.plan_changes += 1;
        }
    }

    /// Suspects a member that did not respond to this node, or confirms an existing suspicion.
    pub(super) fn accuse(&mut self, now: Instant, id: NodeId, evidence: bool) {
        let Some(known) = self.members.get(&id) else { return };
        let mut member = known.clone();

        match known.state {
            MemberState::Alive => {
                member.state = MemberState::Suspect;
                self.accept(now, self.own.id, member, self.own.id, true);
                self.warn(id);
            }
            MemberState::Suspect => self.confirm(now, member, self.own.id),
            MemberState::Down | MemberState::Left => return,
        }

        if evidence {
            self.shorten_suspicion(now, &id);
        }
    }

    /// Handles another node's claim that a member is down while this node considers it up.
    ///
    /// The member first becomes a suspect for `suspicion_timeout_evidence`. After a partition, each side has declared
    /// the other side down, and the members need time to refute that.
    fn suspect_before_down(&mut self, now: Instant, mut member: Member) {
        let id = member.id;
        let suspected = self
            .members
            .get(&id)
            .is_some_and(|known| known.state == MemberState::Suspect && known.incarnation == member.incarnation);
        if !suspected {
            member.state = MemberState::Suspect;
            self.accept(now, self.own.id, member, self.own.id, true);
            self.warn(id);
        }

        let Some(suspicion) = self.suspicions.get_mut(&id) else { return };
        suspicion.cap(suspicion.started() + self.config.suspicion_timeout_evidence);
        if suspicion.deadline() <= now {
            self.declare_down(now, id);
        }
    }

    /// Declares a suspect down because it did not refute in time.
    pub(super) fn declare_down(&mut self, now: Instant, id: NodeId) {
        if let Some(mut member) = self.members.get(&id).cloned() {
            member.state = MemberState::Down;
            self.accept(now, self.own.id, member, self.own.id, true);
        }
    }

    /// Marks a member that is down as having left, at an operator's request.
    ///
    /// The member can return like any other that has left. Its `leaving` flag is cleared, because it did not hand over
    /// its tasks.
    pub fn remove(&mut self, now: Instant, id: NodeId) {
        if let Some(mut member) = self.members.get(&id).filter(|member| member.state == MemberState::Down).cloned() {
            member.state = MemberState::Left;
            Arc::make_mut(&mut member.meta).leaving = false;
            self.accept(now, self.own.id, member, self.own.id, true);
        }
    }

    /// Pings a suspect so that it learns of the suspicion immediately.
    fn warn(&mut self, id: NodeId) {
        let number = self.probes.number();
        self.send(id, Body::Ping { number }, [].into());
    }

    /// Limits the time in which a suspect can refute to `suspicion_timeout_evidence`.
    fn shorten_suspicion(&mut self, now: Instant, id: &NodeId) {
        if let Some(suspicion) = self.suspicions.get_mut(id) {
            suspicion.cap(now + self.config.suspicion_timeout_evidence);
        }
    }

    /// Adds an accuser to a suspicion, and spreads the accusation if it shortens the timeout.
    fn confirm(&mut self, now: Instant, member: Member, accuser: NodeId) {
        if self.suspicions.get_mut(&member.id).is_some_and(|suspicion| suspicion.confirm(accuser)) {
            self.weigh_silence(now, &member.id);
            self.updates.push(now, Update { member, accuser });
        }
    }

    /// Marks a suspect as slow if its refutation was late.
    fn record_refutation(&mut self, now: Instant, id: NodeId, suspicion: &Suspicion) {
        if now.since(suspicion.started()) > self.config.suspicion_timeout / LATE_DIVISOR {
            self.record_slow(now, id);
        }
    }

    /// Records that a member responded or refuted late, so it is slow rather than down. A running suspicion is
    /// extended.
    pub(super) fn record_slow(&mut self, now: Instant, id: NodeId) {
        let was_slow = self.leniency(now, &id) > 1;
        if self.members.contains_key(&id) {
            self.slowness.late(now, id);
        }

        if !was_slow && let Some(suspicion) = self.suspicions.get_mut(&id) {
            suspicion.relax(self.config.slow_factor);
        }
    }

    /// Returns the factor by which a member's timeouts are extended. It is greater than 1 for a slow member.
    pub(super) fn leniency(&mut self, now: Instant, id: &NodeId) -> u32 {
        if self.slowness.is_slow(now, id) { self.config.slow_factor } else { 1 }
    }

    /// Stores a record that supersedes the known one, updates probes and suspicions, and queues the resulting actions.
    pub(super) fn accept(&mut self, now: Instant, from: NodeId, member: Member, accuser: NodeId, spread: bool) {
        let id = member.id;
        let known = self.members.insert(id, member.clone());
        let before = known.as_ref().map(|known| known.state);
        let was_up = before.is_some_and(MemberState::is_up);
        self.count_change(known.as_ref(), &member);
        if from != self.own.id {
            self.unconfirmed.remove(&id);
        }

        let ended = self.suspicions.remove(&id);
        if let Some(suspicion) = ended.filter(|_| member.state == MemberState::Alive) {
            self.record_refutation(now, id, &suspicion);
        }

        if member.state.is_up() && !was_up {
            self.up.insert(id);
            self.probes.insert(&mut self.random, id);
            self.act(MembershipAction::Notify(Event::NodeUp(id)));
        } else if was_up && !member.state.is_up() {
            self.up.remove(&id);
            self.probes.cancel(&id);
        } else if was_up && known.as_ref().is_some_and(|known| known.meta.epoch != member.meta.epoch) {
            self.act(MembershipAction::Restarted(id));
        }

        match member.state {
            MemberState::Alive => {}
            MemberState::Suspect => {
                let timeout = self.config.suspicion_timeout.saturating_mul(self.leniency(now, &id));
                // A node that has not heard from any member cannot expect confirmations.
                let nodes = if self.heard { self.up.len() + 1 } else { 1 };
                let suspicion = Suspicion::new(now, accuser, timeout, self.health, nodes);
                self.suspicions.insert(id, suspicion);
                self.weigh_silence(now, &id);
                if accuser != self.own.id && before == Some(MemberState::Alive) {
                    self.probe_suspect(now, id);
                }
                if before != Some(MemberState::Suspect) {
                    self.act(MembershipAction::Notify(Event::NodeSuspect(id)));
                }
            }
            MemberState::Down if was_up => self.act(MembershipAction::Notify(Event::NodeDown(id))),
            MemberState::Left if before != Some(MemberState::Left) => {
                self.act(MembershipAction::Notify(Event::NodeLeft(id)));
            }
            MemberState::Down | MemberState::Left => {}
        }

        // Suspicions and incarnations of other members are not persisted, because a restarted node learns them again.
        let durable = |member: &Member| (member.state.is_up(), member.state == MemberState::Left);
        if known.as_ref().is_none_or(|known| durable(known) != durable(&member) || known.meta != member.meta) {
            self.act(MembershipAction::Persist(member.clone()));
        }

        // A new daemon cannot know by itself that its node was down, because it has nothing to refute.
        if let Some(earlier) = known.filter(|known| known.state == MemberState::Down)
            && member.state.is_up()
            && earlier.meta.epoch < member.meta.epoch
        {
            self.send(id, Body::Gossip, [Update { member: earlier, accuser: self.own.id }].into());
        }

        let returned = !was_up && member.state.is_up() && from == id;
        if spread {
            self.updates.push(now, Update { member, accuser });
        }
        if returned {
            // The member may know a whole side of a healed partition.
            self.send_digest(id);
        }
    }
}
