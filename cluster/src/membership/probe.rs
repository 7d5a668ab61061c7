//! Chooses the next member to probe, and tracks the running probes and the pings sent on behalf of other members.
//!
//! A probe starts with a ping. Pings can be lost, so another ping follows whenever the member's turn comes again. If
//! there is no response by `ask_at`, other members are asked to ping the target (SWIM §3.1). If there is none by
//! `fails_at`, the probe has failed. A probe that follows a lost connection asks other members immediately and fails
//! sooner. The messages themselves are built in [`super::probing`].

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use super::roster::Roster;
use crate::clock::Instant;
use crate::id::NodeId;
use crate::seed::Stream;

/// The number of successors on the ring of ids that a node probes regularly.
const NEIGHBOURS: usize = 2;
/// The length of the probe cycle: one ping per neighbour and one to a random member.
pub(super) const TURNS: u32 = NEIGHBOURS as u32 + 1;

/// How long a member may leave a probe unanswered and still count towards the majority. The probe itself can last
/// much longer if this node is badly connected, but the other side of a partition does not wait for that.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The maximum number of concurrent pings on behalf of other members. Further requests get no reply.
const RELAYS_MAX: usize = 256;
/// The number of failed pings that are remembered.
const OVERDUE_MAX: usize = 256;

/// The probes and relayed pings that are waiting for a response.
#[derive(Clone, Debug, Default)]
pub(super) struct Probes {
    /// The shuffled members that have not had their random probe in this pass.
    order: Vec<NodeId>,
    /// The position in the probe cycle.
    turns: usize,
    counter: u64,
    pending: BTreeMap<NodeId, Probe>,
    /// The most recent failed pings by number. A late response shows that the member is slow.
    overdue: BTreeMap<u64, NodeId>,
    relays: BTreeMap<u64, Relay>,
}

/// A probe that is waiting for a response.
#[derive(Clone, Debug)]
pub(super) struct Probe {
    /// The number of the first ping, which the response repeats.
    pub(super) number: u64,
    /// The time of the first ping.
    pub(super) sent: Instant,
    /// The number and time of the latest repeated ping.
    pub(super) again: Option<(u64, Instant)>,
    /// The time at which other members are asked to ping. `None` if they were already asked or will not be.
    pub(super) ask_at: Option<Instant>,
    /// The time at which the target counts as silent. `None` once it does.
    pub(super) silent_at: Option<Instant>,
    pub(super) fails_at: Instant,
    pub(super) cause: Cause,
    /// The number of other members that were asked.
    pub(super) asked: usize,
    /// The number of those members that got no response either.
    pub(super) denied: usize,
}

impl Probe {
    pub(super) fn new(number: u64, sent: Instant, fails_at: Instant, cause: Cause) -> Self {
        let silent_at = Some(sent + SILENCE_MAX);
        Self { number, sent, again: None, ask_at: None, silent_at, fails_at, cause, asked: 0, denied: 0 }
    }
}

/// The reason for a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// A regular probe of a neighbour.
    Neighbour,
    /// A regular probe of a random member.
    Random,
    /// Another member suspects the target. No other members are asked to help.
    Suspicion,
    /// The connection to the target was lost or refused.
    Evidence,
}

/// A ping on behalf of `origin`.
#[derive(Clone, Debug)]
pub(super) struct Relay {
    /// The member that requested the ping.
    pub(super) origin: NodeId,
    /// The number of that member's request.
    pub(super) number: u64,
    target: NodeId,
    expires_at: Instant,
}

impl Probes {
    /// Returns a ping number that has not been used in this epoch.
    pub(super) fn number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// Returns the next member to probe: two neighbours of `own` on the ring, then one member from a shuffled list.
    pub(super) fn next(&mut self, random: &mut Stream, own: &NodeId, up: &Roster) -> Option<(NodeId, Cause)> {
        self.turns = (self.turns + 1) % (NEIGHBOURS + 1);
        if self.turns < NEIGHBOURS {
            return Some((up.neighbour(own, self.turns)?, Cause::Neighbour));
        }

        loop {
            if self.order.is_empty() {
                self.order = up.all().to_vec();
                random.shuffle(&mut self.order);
            }
            let target = self.order.pop()?;
            if up.contains(&target) {
                return Some((target, Cause::Random));
            }
        }
    }

    /// Inserts a new member at a random position in the shuffled list.
    pub(super) fn insert(&mut self, random: &mut Stream, id: NodeId) {
        if !self.order.contains(&id) {
            let place = random.below(self.order.len() as u64 + 1) as usize;
            self.order.insert(place, id);
        }
    }

    pub(super) fn begin(&mut self, target: NodeId, probe: Probe) {
        self.pending.insert(target, probe);
    }

    /// Returns the running probe of a member.
    pub(super) fn of(&mut self, target: &NodeId) -> Option<&mut Probe> {
        self.pending.get_mut(target)
    }

    /// Ends the probe of `target` if `number` matches one of its pings. In the result, `sent` is the time of that
    /// ping.
    pub(super) fn answered(&mut self, target: &NodeId, number: u64) -> Option<Probe> {
        let probe = self.pending.get(target)?;
        let again = probe.again.filter(|(again, _)| *again == number).map(|(_, sent)| sent);
        let sent = again.or((probe.number == number).then_some(probe.sent))?;
        self.pending.remove(target).map(|probe| Probe { sent, ..probe })
    }

    /// Returns `true` if this is a late response to a failed probe of `target`, and forgets that ping.
    pub(super) fn is_overdue(&mut self, target: &NodeId, number: u64) -> bool {
        self.overdue.get(&number) == Some(target) && self.overdue.remove(&number).is_some()
    }

    /// Returns the member that is being probed with this number.
    pub(super) fn target(&self, number: u64) -> Option<NodeId> {
        self.pending.iter().find(|(_, probe)| probe.number == number).map(|(id, _)| *id)
    }

    /// Cancels the probe of a member that is no longer considered up.
    pub(super) fn cancel(&mut self, target: &NodeId) {
        self.pending.remove(target);
    }

    /// Returns the targets that other members should now be asked to ping, with their ping numbers. Each is returned
    /// once.
    pub(super) fn unasked(&mut self, now: Instant) -> Vec<(NodeId, u64)> {
        let mut due = Vec::new();
        for (id, probe) in &mut self.pending {
            if probe.ask_at.is_some_and(|at| at <= now) {
                probe.ask_at = None;
                due.push((*id, probe.number));
            }
        }
        due
    }

    /// Marks the probes that have been unanswered for [`SILENCE_MAX`].
    pub(super) fn mark_silent(&mut self, now: Instant) {
        for probe in self.pending.values_mut() {
            probe.silent_at = probe.silent_at.filter(|at| *at > now);
        }
    }

    /// Returns `true` if the running probe of a member has been unanswered for [`SILENCE_MAX`].
    pub(super) fn is_silent(&self, target: &NodeId) -> bool {
        self.pending.get(target).is_some_and(|probe| probe.silent_at.is_none())
    }

    /// Removes and returns the probes that have failed.
    pub(super) fn failed(&mut self, now: Instant) -> Vec<(NodeId, Probe)> {
        let due: Vec<NodeId> =
            self.pending.iter().filter(|(_, probe)| probe.fails_at <= now).map(|(id, _)| *id).collect();
        let failed: Vec<(NodeId, Probe)> =
            due.into_iter().filter_map(|id| self.pending.remove(&id).map(|probe| (id, probe))).collect();

        for (id, probe) in &failed {
            self.overdue.insert(probe.number, *id);
            if let Some((number, _)) = probe.again {
                self.overdue.insert(number, *id);
            }
        }
        while self.overdue.len() > OVERDUE_MAX {
            self.overdue.pop_first();
        }
        failed
    }

    /// Registers a ping on behalf of another member. Returns its number, or `None` if too many are pending.
    pub(super) fn relay(&mut self, origin: NodeId, number: u64, target: NodeId, expires_at: Instant) -> Option<u64> {
        if self.relays.len() >= RELAYS_MAX {
            return None;
        }

        let own = self.number();
        self.relays.insert(own, Relay { origin, number, target, expires_at });
        Some(own)
    }

    /// Removes and returns the relayed ping that this response from `target` belongs to.
    pub(super) fn relayed(&mut self, target: &NodeId, number: u64) -> Option<Relay> {
        self.relays.get(&number).filter(|relay| relay.target == *target)?;
        self.relays.remove(&number)
    }

    /// Removes and returns the relayed pings that have timed out.
    pub(super) fn unanswered(&mut self, now: Instant) -> Vec<Relay> {
        let due: Vec<u64> =
            self.relays.iter().filter(|(_, relay)| relay.expires_at <= now).map(|(number, _)| *number).collect();
        due.into_iter().filter_map(|number| self.relays.remove(&number)).collect()
    }

    /// Extends the deadlines of all probes by the time for which this node was paused.
    pub(super) fn extend(&mut self, slept: Duration) {
        for probe in self.pending.values_mut() {
            probe.ask_at = probe.ask_at.map(|at| at + slept);
            probe.silent_at = probe.silent_at.map(|at| at + slept);
            probe.fails_at = probe.fails_at + slept;
        }
    }

    /// Returns the next deadline.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let probes =
            self.pending.values().flat_map(|probe| [probe.ask_at, probe.silent_at, Some(probe.fails_at)]).flatten();
        probes.chain(self.relays.values().map(|relay| relay.expires_at)).min()
    }
}
