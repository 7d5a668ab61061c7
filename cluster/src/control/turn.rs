//! A turn: after each input the plan follows the planes, the agent follows the plan, and changes go out.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::agent::AgentAction;
use crate::clock::{Instant, Now};
use crate::config::Config;
use crate::crdt::Actor;
use crate::gossip::message::Message;
use crate::gossip::{Gossip, Replica};
use crate::id::NodeId;
use crate::intent::Entry;
use crate::io::{Action, Event, TaskEvent};
use crate::membership::member::Member;
use crate::membership::{Membership, MembershipAction};
use crate::mutation::{self, Mutation};
use crate::record::{Record, Restored};
use crate::seed::Stream;
use crate::view::compute;
use crate::{Cluster, Views};

/// How often plan and agent may follow each other within one turn. Each time is a step towards a fixed point; the
/// rest, if any, is done in the next turn.
const STEPS_MAX: usize = 8;

/// How old the ages in a view may be.
const VIEW_AGE_MAX: Duration = Duration::from_secs(1);

/// Makes the membership plane of a node from its configuration and its records.
pub(crate) fn membership(
    Actor { node: own, epoch }: Actor,
    config: &Config,
    random: Stream,
    now: Instant,
    mut restored: Restored,
) -> Membership {
    let before = restored.members.remove(&own);
    let (mut meta, contacts) = (config.meta.clone(), config.contacts.clone());
    meta.epoch = epoch;
    meta.prove(&own, &*config.signer);
    // A node without contacts founds its shoal.
    meta.counts = before.as_ref().map_or(contacts.is_empty(), |member| member.meta.counts);
    let incarnation = before.map_or(1, |member| member.incarnation.saturating_add(1));
    let mut membership = Membership::new(own, meta, incarnation, contacts, config.membership.clone(), random, now);
    for member in restored.members.into_values() {
        membership.restore(member);
    }
    membership
}

impl Cluster {
    /// Takes in the time. If a clock goes back against the contract, the time stands still.
    pub(crate) fn advance(&mut self, now: Now) {
        let mono = now.mono.max(self.now.mono);
        let aged = self.views.as_ref().is_some_and(|_| mono.since(self.viewed) >= VIEW_AGE_MAX);
        if aged {
            self.views = None;
        }
        self.now = Now { mono, wall_ms: now.wall_ms };
    }

    /// Takes in a message, whatever its bytes.
    pub(crate) fn receive(&mut self, from: NodeId, bytes: &[u8]) {
        self.meet(from);
        match Message::decode(bytes) {
            Ok(None) => {}
            Ok(Some(_)) if from == self.own => self.outbox.dropped(from, "a peer claims to be this node"),
            Ok(Some(message)) if self.membership.is_outsider(&from) => self.hear_outsider(from, message),
            Ok(Some(Message::Membership(message))) if message.members().all(|member| self.is_proven(member)) => {
                self.membership.handle(self.now.mono, from, message);
            }
            Ok(Some(Message::Membership(_))) => {
                self.outbox.dropped(from, "a member is said to be a manager, and is none");
            }
            Ok(Some(message)) => {
                if matches!(message, Message::Summary(_) | Message::Known(_)) {
                    // Views show what peers said last.
                    self.views = None;
                }
                self.gossip(|gossip, replica| gossip.receive(replica, from, message));
            }
            Err(error) => self.outbox.dropped(from, error.reason()),
        }
    }

    /// Returns `true` if a member's role is proven.
    fn is_proven(&self, member: &Member) -> bool {
        let known = self.membership.members().get(&member.id).map(|known| (known.meta.role, known.meta.proof));
        known == Some((member.meta.role, member.meta.proof)) || member.has_its_role(&*self.config.signer)
    }

    /// Lets gossip work on this node's planes.
    pub(crate) fn gossip<T>(&mut self, work: impl FnOnce(&mut Gossip, &mut Replica<'_>) -> T) -> T {
        let was_settled = self.gossip.is_settled();
        let mut replica = Replica {
            own: self.own,
            now: self.now,
            config: &self.config,
            intent: &mut self.intent,
            membership: &self.membership,
            reports: &mut self.reports,
            plan: &self.plan,
            outbox: &mut self.outbox,
        };
        let result = work(&mut self.gossip, &mut replica);
        if !was_settled && self.gossip.is_settled() {
            // This node acts from now on.
            self.agent_due = true;
            self.views = None;
        }
        result
    }

    /// Makes a write of this node durable, then pushes it.
    pub(crate) fn publish(&mut self, entry: Entry) {
        self.gossip(|gossip, replica| gossip.publish(replica, entry));
    }

    pub(crate) fn task_event(&mut self, event: TaskEvent) {
        // What earlier epochs reported holds until the containers that outlived them are known.
        if matches!(event, TaskEvent::Recovered(_)) {
            self.reports.begin();
        }
        self.agent.handle(self.now, event);
        self.agent_due = true;
    }

    pub(crate) fn timeout(&mut self) {
        self.membership.timeout(self.now.mono);
        if self.agent.poll_timeout().is_some_and(|due| due <= self.now.mono) {
            self.agent.timeout(self.now);
            self.agent_due = true;
        }
        self.gossip(Gossip::timeout);
    }

    /// Brings everything that follows from the planes up to date, and sends what changed.
    pub(crate) fn turn(&mut self) {
        for _ in 0..STEPS_MAX {
            self.follow_cuts();
            self.follow_removals();
            self.drain_membership();
            let changed = self.follow_planes();
            self.drain_agent();
            let raised =
                self.raise_verdicts(changed) | self.raise_format() | self.confirm_volumes() | self.keep_trust();
            if !changed && !raised {
                break;
            }
        }
        // Reports that were not confirmed in time are requested again with each round.
        let is_round = self.gossip.rounds().deadline() <= self.now.mono;
        let awaited: Vec<NodeId> = self.agent.awaited().filter(|_| is_round).copied().collect();
        self.gossip(|gossip, replica| {
            awaited.into_iter().for_each(|node| gossip.ask_confirmation(replica, node));
            gossip.open_rounds(replica);
            gossip.push(replica);
        });
    }

    fn drain_membership(&mut self) {
        while let Some(action) = self.membership.poll() {
            match action {
                MembershipAction::Send { to, message } => self.outbox.send(to, &Message::Membership(message)),
                MembershipAction::Persist(member) => self.outbox.persist(&Record::Member(member)),
                MembershipAction::Notify(event) => {
                    if let Event::NodeUp(node) = event {
                        self.came_up(node, true);
                    }
                    self.outbox.notify(event);
                }
                MembershipAction::Restarted(node) => self.came_up(node, false),
            }
        }
    }

    /// Ignores a node's report until it has come from its present epoch.
    fn came_up(&mut self, node: NodeId, was_down: bool) {
        let epoch = self.membership.members().get(&node).map_or(0, |member| member.meta.epoch);
        if !mutation::on(Mutation::StaleReportBelieved) {
            self.reports.mark_unconfirmed(node, epoch, was_down);
        }
        self.gossip(|gossip, replica| gossip.came_up(replica, node));
    }

    fn drain_agent(&mut self) {
        while let Some(action) = self.agent.poll() {
            match action {
                AgentAction::Task(command) => self.outbox.push(Action::Task(command)),
                AgentAction::Report(report) => self.reports.report_task(report),
                AgentAction::Retract(id) => self.reports.retract_task(&id),
                AgentAction::ReportFailures(service, direction, failures) => {
                    self.reports.report_failures(service, direction, failures.as_ref());
                }
                AgentAction::ReportAttempts(key, attempts) => {
                    self.outbox.persist(&Record::Attempts(key, attempts.clone()));
                    self.reports.report_attempts(key, attempts.as_ref());
                }
                AgentAction::ClaimBlock(number) => {
                    let entry = self.intent.claim_block(self.now.wall_ms, number);
                    self.publish(entry);
                }
                AgentAction::AskConfirmation(node) => {
                    self.gossip(|gossip, replica| gossip.ask_confirmation(replica, node));
                }
                AgentAction::ClaimVolume(name) => {
                    let entry = self.intent.claim_volume(self.now.wall_ms, &name);
                    self.publish(entry);
                }
                AgentAction::Complete(service, revision, slot) => {
                    let entry = self.intent.complete(self.now.wall_ms, &service, revision, slot);
                    self.publish(entry);
                }
                AgentAction::ForgetCompletions(service) => {
                    let own = self.own;
                    for entry in self.intent.forget_completions(self.now.wall_ms, &service, Some(&own)) {
                        self.publish(entry);
                    }
                }
                AgentAction::Notify(event) => self.outbox.notify(event),
            }
        }
    }

    pub(crate) fn present_views(&mut self) -> &Arc<Views> {
        let views = self.views.take().unwrap_or_else(|| {
            self.viewed = self.now.mono;
            Arc::new(compute::views(self.planes(), self.gossip.rounds(), self.now, self.conflicts()))
        });
        self.views.insert(views)
    }
}
