//! Sends pings, handles their responses and timeouts, and expires suspicions.

use alloc::vec::Vec;
use core::time::Duration;

use super::member::MemberState;
use super::message::{Body, Update};
use super::probe::{Cause, Probe, TURNS};
use super::{Membership, MembershipAction};
use crate::clock::Instant;
use crate::id::NodeId;
use crate::mutation::{self, Mutation};

/// The largest factor by which bad local health and a slow member together extend the deadline of a probe. Both are
/// often effects of the same delay.
const DEADLINE_FACTOR_MAX: u32 = 50;

impl Membership {
    /// Starts the next regular probe if it is due.
    pub(super) fn begin_probe(&mut self, now: Instant) {
        if self.timers.probe > now {
            return;
        }
        self.timers.probe = now + self.health.stretch(self.ping_interval());

        let Some((target, cause)) = self.probes.next(&mut self.random, &self.own.id, &self.up) else {
            return self.recover_alone();
        };
        let number = self.probes.number();
        if let Some(probe) = self.probes.of(&target) {
            // The previous probe is still running because one of the two nodes is slow. Its ping may have been lost.
            probe.again = Some((number, now));
            self.send(target, Body::Ping { number }, Vec::new());
            return;
        }

        let ask_at = Some(now + self.health.stretch(self.config.probe_timeout));
        let leniency = self.leniency(now, &target);
        let deadline = self.health.stretch(self.config.probe_deadline).saturating_mul(leniency * leniency);
        let fails_at = now + deadline.min(self.config.probe_deadline.saturating_mul(DEADLINE_FACTOR_MAX));
        self.probes.begin(target, Probe { ask_at, ..Probe::new(number, now, fails_at, cause) });
        self.send(target, Body::Ping { number }, Vec::new());
    }

    /// Returns the time between two pings.
    ///
    /// With fewer than three other members, each is pinged once every three intervals, like a neighbour in a large
    /// cluster.
    fn ping_interval(&self) -> Duration {
        let others = u32::try_from(self.up.len()).unwrap_or(u32::MAX).clamp(1, TURNS);
        self.config.probe_interval * TURNS / others
    }

    /// Probes a member immediately, both directly and through other members. It has only `probe_timeout` to respond.
    pub(super) fn probe_on_evidence(&mut self, now: Instant, target: NodeId) {
        if self.probes.of(&target).is_some_and(|probe| probe.cause == Cause::Evidence) {
            return;
        }

        let number = self.probes.number();
        let fails_at = now + self.config.probe_timeout;
        self.probes.begin(target, Probe::new(number, now, fails_at, Cause::Evidence));
        self.ask_others(target, number);
    }

    /// Probes a member that other nodes suspect, so that it learns of the suspicion early and gets independent
    /// accusers.
    ///
    /// Only a random subset of the members does this, and only members with good local health.
    pub(super) fn probe_suspect(&mut self, now: Instant, target: NodeId) {
        let asked = self.config.suspicion_probes as u64;
        let others = (self.up.len() as u64).saturating_sub(1).max(1);
        let chosen = self.random.below(others) < asked;
        let leniency = self.leniency(now, &target);
        if !chosen || !self.health.is_well() || self.probes.of(&target).is_some() {
            return;
        }

        let number = self.probes.number();
        let fails_at = now + self.config.probe_deadline.saturating_mul(leniency * leniency);
        self.probes.begin(target, Probe::new(number, now, fails_at, Cause::Suspicion));
        self.send(target, Body::Ping { number }, Vec::new());
    }

    /// Pings the target again and asks a few other members to ping it too.
    ///
    /// A suspicion travels with the request and its refutation with the reply. If this node has no direct path to the
    /// target and the regular updates were lost, the target has no other way to refute in time.
    fn ask_others(&mut self, target: NodeId, number: u64) {
        let helpers = self.up.choose(&mut self.random, self.config.indirect_probes, Some(target));
        if let Some(probe) = self.probes.of(&target) {
            probe.asked = helpers.len();
        }

        self.send(target, Body::Ping { number }, Vec::new());
        let suspect = self.members.get(&target).zip(self.suspicions.get(&target));
        let suspicion = suspect
            .and_then(|(member, suspicion)| Some(Update { member: member.clone(), accuser: suspicion.accuser()? }));
        for helper in helpers {
            self.send(helper, Body::PingRequest { number, target }, Vec::from_iter(suspicion.clone()));
        }
    }

    /// Pings a member on behalf of another.
    pub(super) fn ping_for(&mut self, now: Instant, origin: NodeId, number: u64, target: NodeId) {
        if target == self.own.id {
            self.send(origin, Body::PingReply { number, reached: true }, Vec::new());
        } else if self.members.contains_key(&target) {
            // The reply must arrive before the requester times out, or the requester counts it as missing.
            let expires_at = now + self.config.probe_timeout;
            if let Some(own) = self.probes.relay(origin, number, target, expires_at) {
                self.send(target, Body::Ping { number: own }, Vec::new());
            }
        }
    }

    /// Handles the response to a ping.
    pub(super) fn acknowledged(&mut self, now: Instant, from: NodeId, number: u64) {
        if let Some(probe) = self.probes.answered(&from, number) {
            self.health.better();
            self.record_probe(probe.cause, true);
            if now.since(probe.sent) > self.config.probe_deadline {
                self.record_slow(now, from);
            } else {
                self.slowness.timely(&from);
            }
        } else if self.probes.is_overdue(&from, number) {
            self.record_slow(now, from);
        } else if let Some(relay) = self.probes.relayed(&from, number) {
            let alive = self.members.get(&from).filter(|member| member.state == MemberState::Alive);
            let record = alive.map(|member| Update { member: member.clone(), accuser: self.own.id });
            self.send(relay.origin, Body::PingReply { number: relay.number, reached: true }, Vec::from_iter(record));
        }
    }

    /// Handles the reply of a member that pinged on behalf of this node.
    pub(super) fn replied(&mut self, number: u64, reached: bool) {
        let Some(target) = self.probes.target(number) else { return };
        if reached {
            let answered = self.probes.answered(&target, number).map(|probe| probe.cause);
            self.health.better();
            if let Some(cause) = answered {
                self.record_probe(cause, true);
            }
        } else if let Some(probe) = self.probes.of(&target) {
            probe.denied += 1;
        }
    }

    /// Handles the timeouts of probes and relayed pings.
    pub(super) fn check_probes(&mut self, now: Instant) {
        for relay in self.probes.unanswered(now) {
            self.send(relay.origin, Body::PingReply { number: relay.number, reached: false }, Vec::new());
        }

        for (target, number) in self.probes.unasked(now) {
            self.ask_others(target, number);
        }

        self.probes.mark_silent(now);
        for (target, probe) in self.probes.failed(now) {
            match probe.cause {
                // Only missing replies from the helpers indicate that this node itself is badly connected.
                Cause::Neighbour | Cause::Random if probe.asked == 0 => self.health.worse(1),
                Cause::Neighbour | Cause::Random => self.health.worse(probe.asked.saturating_sub(probe.denied)),
                Cause::Suspicion | Cause::Evidence => {}
            }
            self.record_probe(probe.cause, false);
            self.accuse(now, target, probe.cause == Cause::Evidence);
        }
    }

    /// Handles the timeouts of suspicions and of restored members that are still unconfirmed.
    pub(super) fn check_suspicions(&mut self, now: Instant) {
        if self.timers.grace <= now {
            let unconfirmed = core::mem::take(&mut self.unconfirmed);

            // A node that has not heard from any member is alone. Any other node finds failed members by probing.
            if !self.heard {
                for id in unconfirmed {
                    self.accuse(now, id, true);
                }
            }
        }

        if mutation::on(Mutation::LostSuspicionTimer) {
            return;
        }

        let due: Vec<NodeId> =
            self.suspicions.iter().filter(|(_, suspicion)| suspicion.deadline() <= now).map(|(id, _)| *id).collect();
        for id in due {
            self.declare_down(now, id);
        }
    }

    /// Queues an action.
    pub(super) fn act(&mut self, action: MembershipAction) {
        self.actions.push_back(action);
    }
}
