//! Decides whether this node is on the majority side of a partition. Work that must not run twice starts only there.
//!
//! A cluster has no list of voters. The node that creates the cluster counts towards the majority. A node that joins
//! counts once it sees a majority of the counting members, and it announces that in its metadata
//! ([`super::member::NodeMeta::counts`]). Nodes that join the minority side of a partition therefore never turn it
//! into the majority. A member counts until it is removed or leaves for good. See
//! `docs/internals/membership.md#the-majority`.

use alloc::sync::Arc;

use super::Membership;
use super::health::Health;
use super::member::{Member, MemberState};
use super::probe::Cause;
use crate::clock::Instant;
use crate::id::NodeId;

/// A node considers itself cut off if this many of its last [`SAMPLE`] probes of random members have failed.
const FAILED_MAX: u32 = 3;
/// The number of probes of random members that are remembered.
const SAMPLE: u32 = 4;

/// The results of the last probes of random members, with one bit set for each failure.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecentProbes(u32);

impl RecentProbes {
    fn record(&mut self, reached: bool) {
        self.0 = (self.0 << 1 | u32::from(!reached)) & ((1 << SAMPLE) - 1);
    }

    fn is_bad(self) -> bool {
        self.0.count_ones() >= FAILED_MAX
    }
}

/// Where a member is, as one side of a partition sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    Reached,
    /// The member has announced its shutdown. It may have started again on the other side.
    ShutDown,
    Missing,
}

impl Presence {
    pub(crate) fn of(member: &Member, is_reached: bool) -> Self {
        if is_reached {
            Self::Reached
        } else if member.has_shut_down() {
            Self::ShutDown
        } else {
            Self::Missing
        }
    }
}

/// The numbers of members from which one side of a partition derives what it may run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    /// The counting members by their [`Presence`].
    reached: usize,
    shut_down: usize,
    missing: usize,
    /// The members that are not reached, including those that did not count yet.
    absent: usize,
    members: usize,
}

impl Tally {
    pub(crate) fn of<'a>(members: impl Iterator<Item = &'a Member>, presence: impl Fn(&Member) -> Presence) -> Self {
        let mut tally = Self::default();
        // In the data of format 1, only the member's record shows that it was removed.
        for member in members.filter(|member| member.state != MemberState::Left || member.has_shut_down()) {
            let presence = presence(member);
            tally.members += 1;
            tally.absent += usize::from(presence != Presence::Reached);

            if member.meta.counts {
                match presence {
                    Presence::Reached => tally.reached += 1,
                    Presence::ShutDown => tally.shut_down += 1,
                    Presence::Missing => tally.missing += 1,
                }
            }
        }
        tally
    }

    /// Returns `true` if this side has more than half of the counting members, or has half and all others have shut
    /// down. Those cannot have seen the same of this side.
    pub(crate) fn has_majority(&self) -> bool {
        self.reached > self.shut_down + self.missing || (self.missing == 0 && self.reached == self.shut_down)
    }

    /// Returns `true` if the absent members could have a majority. They may have begun to count on the other side.
    ///
    /// In a tie, such as one node of two, neither side is outnumbered.
    pub(crate) fn is_outnumbered(&self) -> bool {
        !self.has_majority() && self.members > 2 && self.absent > self.reached
    }
}

impl Membership {
    /// Returns `true` if the members that are alive and respond to probes are a majority.
    ///
    /// There is also no majority while most of this node's probes fail. A node that is cut off, alone or with a few
    /// others, needs minutes to declare many members down, but only seconds to notice that it reaches almost none of
    /// them.
    pub fn has_majority(&self) -> bool {
        let knows_members = self.own.meta.counts || self.joined;
        knows_members && !self.is_cut_off() && self.tally(|member| self.responds(member)).has_majority()
    }

    /// Returns `true` if this node has no majority, and the members that it does not reach could have one.
    pub(crate) fn is_outnumbered(&self) -> bool {
        let tally = self.tally(|member| self.responds(member));
        // On a node that is cut off, the members that still appear to be alive may only be waiting for their probe.
        tally.is_outnumbered() || (self.is_cut_off() && tally.members > 2 && tally.absent > 0)
    }

    pub(crate) fn tally(&self, is_reached: impl Fn(&Member) -> bool) -> Tally {
        Tally::of(self.insiders(), |member| Presence::of(member, is_reached(member)))
    }

    /// Returns `true` if this node may believe that a member has shut down.
    ///
    /// That belief can break a tie. Two members that shut down together must therefore not learn it of each other,
    /// directly or through a node that does not count.
    pub(super) fn may_witness_shutdown(&self, member: &Member, from: NodeId) -> bool {
        self.own.state.is_up() && (self.own.meta.counts || from != member.id)
    }

    pub(crate) fn responds(&self, member: &Member) -> bool {
        member.state == MemberState::Alive
            && !self.unconfirmed.contains(&member.id)
            && !self.probes.is_silent(&member.id)
    }

    /// Returns `true` if recent probes suggest that this node itself is slow or badly connected.
    pub(crate) fn doubts_itself(&self) -> bool {
        !self.health.is_well()
    }

    /// Returns `true` if most of this node's probes fail.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.health.is_worst() || self.recent_probes.is_bad()
    }

    /// Records the result of a probe. Only random probes are used, because all neighbours may be on this node's side
    /// of a partition.
    pub(super) fn record_probe(&mut self, cause: Cause, reached: bool) {
        if cause == Cause::Random {
            self.recent_probes.record(reached);
        }
    }

    /// Resets the local health if this node is a majority by itself, because it gets no responses that improve it.
    pub(super) fn recover_alone(&mut self) {
        if self.tally(|member| member.id == self.own.id).has_majority() {
            self.health = Health::default();
            self.recent_probes = RecentProbes::default();
        }
    }

    /// Starts counting this node towards the majority once it sees a majority.
    pub(super) fn count_if_due(&mut self, now: Instant) {
        if !self.own.meta.counts && self.joined && self.has_majority() {
            Arc::make_mut(&mut self.own.meta).counts = true;
            self.own.incarnation = self.own.incarnation.saturating_add(1);
            self.publish_own(now);
        }
    }
}
