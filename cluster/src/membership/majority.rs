//! Decides whether this node is on the majority side of a partition. Fenced services run only on that side.
//!
//! A cluster has no list of voters. The node that creates the cluster counts towards the majority. A node that joins
//! counts once it sees a majority of the counting members, and it announces that in its metadata
//! ([`super::member::NodeMeta::counts`]). Nodes that join the minority side of a partition therefore never turn it
//! into the majority. See `docs/internals/membership.md#the-majority`.

use alloc::sync::Arc;

use super::Membership;
use super::member::{Member, MemberState};
use super::probe::Cause;
use crate::clock::Instant;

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

impl Membership {
    /// Returns `true` if more than half of the counting members that have not left are alive and respond to probes.
    ///
    /// There is also no majority while most of this node's probes fail. A node that is cut off, alone or with a few
    /// others, needs minutes to declare many members down, but only seconds to notice that it reaches almost none of
    /// them.
    pub fn has_majority(&self) -> bool {
        if self.is_cut_off() {
            return false;
        }

        let mut all = 0;
        let mut alive = 0;
        for member in self.members.values().filter(|member| member.meta.counts && member.state != MemberState::Left) {
            all += 1;
            if self.responds(member) {
                alive += 1;
            }
        }

        2 * alive > all
    }

    /// Returns `true` if this node has no majority, and the members that it does not reach could have one.
    ///
    /// In a tie, such as one node of two, neither side is outnumbered. Missing members are counted even if they have
    /// shut down or did not count yet, because they may have returned or begun to count on the other side.
    pub(crate) fn is_outnumbered(&self) -> bool {
        let missing = self.insiders().filter(|member| !self.responds(member)).count();
        if missing == 0 || self.insiders().count() <= 2 || self.has_majority() {
            return false;
        }

        // On a node that is cut off, the members that still appear to be alive may only be waiting for their probe.
        self.is_cut_off()
            || missing > self.insiders().filter(|member| member.meta.counts && self.responds(member)).count()
    }

    fn responds(&self, member: &Member) -> bool {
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

    /// Starts counting this node towards the majority once it sees a majority.
    pub(super) fn count_if_due(&mut self, now: Instant) {
        if !self.own.meta.counts && self.joined && self.has_majority() {
            Arc::make_mut(&mut self.own.meta).counts = true;
            self.own.incarnation = self.own.incarnation.saturating_add(1);
            self.publish_own(now);
        }
    }
}
