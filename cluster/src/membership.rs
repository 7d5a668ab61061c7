//! Tracks which nodes are members and which are up, using SWIM (Das et al., 2002) and Lifeguard (Dadgar et al., 2018).
//!
//! A member is in one of four states:
//!
//! - **Alive.** The member has announced itself with a higher incarnation than any before.
//! - **Suspect.** A probe has failed on this or another node, or another node has declared the member down while it
//!   was alive here. The member can refute this by announcing a higher incarnation before the [`suspicion`] times out.
//! - **Down.** The suspicion has timed out on this node. The timeout is short once other nodes have declared the
//!   member down. Members that are down are pinged every `redial_interval`, forever, and can still refute.
//! - **Left.** The member has announced that it is leaving. It can return with a higher incarnation, so it is pinged
//!   like a member that is down unless it was removed.
//!
//! Every `probe_interval`, a node pings one member. It alternates between its two neighbours on the ring of ids and a
//! random member. After `probe_timeout` without a response, it asks other members to ping the target. After
//! `probe_deadline`, the target becomes a suspect. Some of the members that learn of a suspicion also probe the
//! suspect. When a connection is lost, all these steps start immediately and `suspicion_timeout_evidence` applies.
//! If a [`host_check`] finds that the suspect's host is silent, `suspicion_timeout_silent` applies.
//!
//! [`dissemination`] spreads changes, and comparing member lists ([`list`]) repairs the changes that it misses. A node
//! that no member has confirmed, or that sees no other member up, sends its list to a few members every
//! `join_interval`.
//!
//! A node persists its own record before sending it, so that it always restarts with a higher incarnation. Membership
//! is independent of intent and reports. See `docs/internals/membership.md`.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::clock::{Instant, NEVER};
use crate::config::MembershipConfig;
use crate::id::NodeId;
use crate::io::Event;
use crate::limits::NODES_MAX;
use crate::mutation::{self, Mutation};
use crate::seed::Stream;

mod dissemination;
mod health;
pub mod host_check;
mod learn;
mod list;
pub(crate) mod majority;
pub mod member;
pub mod message;
mod outsiders;
mod probe;
mod probing;
mod roster;
mod seeking;
mod silent_hosts;
mod slowness;
mod suspicion;
#[cfg(test)]
mod tests;

use dissemination::{FANOUT, Updates};
use health::Health;
use list::IdRange;
use majority::RecentProbes;
use member::{Contacts, Member, MemberState, NodeMeta};
pub use message::MembershipMessage;
use message::{Body, Update};
use probe::Probes;
use roster::Roster;
use slowness::Slowness;
use suspicion::Suspicion;

/// The number of members that a leaving node informs directly.
const LEAVE_FANOUT: usize = 8;

/// An action for the caller to carry out, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipAction {
    /// Send a message. Delivery is not guaranteed.
    Send { to: NodeId, message: MembershipMessage },
    /// Persist this member, replacing its previous record, before any later message is sent.
    Persist(Member),
    /// A member has restarted without being seen as down. Its report may be out of date.
    Restarted(NodeId),
    /// Report this event to operators.
    Notify(Event),
}

/// This node's view of all members, and its state in the membership protocol.
#[derive(Clone, Debug)]
pub struct Membership {
    own: Member,
    /// All members, including `own`.
    members: BTreeMap<NodeId, Member>,
    /// The other members that are up.
    up: Roster,
    /// The removed nodes, each with the node that removed it. This may include this node.
    out: BTreeMap<NodeId, NodeId>,
    config: MembershipConfig,
    random: Stream,
    contacts: BTreeSet<NodeId>,
    /// Whether any member has responded with its list.
    joined: bool,
    /// Whether any member has sent a message since this node started.
    heard: bool,
    /// Whether a member has reported that an earlier run of this node was down.
    was_down: bool,
    /// Members restored from disk that are treated as up although they have not sent anything yet.
    unconfirmed: BTreeSet<NodeId>,
    probes: Probes,
    suspicions: BTreeMap<NodeId, Suspicion>,
    /// The members whose hosts are silent, each with the time at which that was reported.
    silent_since: BTreeMap<NodeId, Instant>,
    slowness: Slowness,
    updates: Updates,
    health: Health,
    recent_probes: RecentProbes,
    timers: Timers,
    changes: u64,
    /// The number of changes that affect the plan.
    plan_changes: u64,
    /// The value of `changes` and the digest of the member list at that point.
    digest: Option<(u64, [u8; 32])>,
    actions: VecDeque<MembershipAction>,
}

#[derive(Clone, Copy, Debug)]
struct Timers {
    probe: Instant,
    join: Instant,
    redial: Instant,
    list: Instant,
    /// The time at which unconfirmed members become suspects.
    grace: Instant,
}

impl Membership {
    /// Creates the membership of a starting node. `incarnation` must be higher than any that the node has used before.
    pub fn new(
        own: NodeId,
        meta: NodeMeta,
        incarnation: u64,
        contacts: Contacts,
        config: MembershipConfig,
        mut random: Stream,
        now: Instant,
    ) -> Self {
        let record = Member { id: own, incarnation, state: MemberState::Alive, meta: Arc::new(meta) };
        let contacts = contacts.into_iter().map(|(id, _)| id).filter(|id| *id != own).take(NODES_MAX).collect();

        // A random offset keeps nodes that start together from probing at the same moment.
        let offset = Duration::from_micros(random.below(config.probe_interval.as_micros() as u64 + 1));
        let timers = Timers {
            probe: now + offset,
            join: now,
            redial: now + config.redial_interval + offset,
            list: now + config.list_interval + offset,
            grace: now + config.suspicion_timeout,
        };

        let mut membership = Self {
            own: record.clone(),
            members: BTreeMap::from([(own, record)]),
            up: Roster::default(),
            out: BTreeMap::new(),
            config,
            random,
            contacts,
            joined: false,
            heard: false,
            was_down: false,
            unconfirmed: BTreeSet::new(),
            probes: Probes::default(),
            suspicions: BTreeMap::new(),
            silent_since: BTreeMap::new(),
            slowness: Slowness::default(),
            updates: Updates::default(),
            health: Health::default(),
            recent_probes: RecentProbes::default(),
            timers,
            changes: 1,
            plan_changes: 1,
            digest: None,
            actions: VecDeque::new(),
        };
        membership.publish_own(now);
        membership
    }

    /// Adds a member that was persisted in an earlier epoch. Call this before the first message.
    ///
    /// A member that was up is treated as up until the suspicion timeout has passed.
    pub fn restore(&mut self, mut member: Member) {
        if member.id == self.own.id {
            if member.incarnation >= self.own.incarnation {
                self.own.incarnation = member.incarnation.saturating_add(1);
                Arc::make_mut(&mut self.own.meta).counts |= member.meta.counts;
                self.publish_own(self.timers.join);
            }
            return;
        }
        if self.members.len() >= NODES_MAX && !self.members.contains_key(&member.id) {
            return;
        }

        self.up.remove(&member.id);
        self.unconfirmed.remove(&member.id);
        if member.state.is_up() {
            member.state = MemberState::Alive;
            self.up.insert(member.id);
            self.unconfirmed.insert(member.id);
        }

        self.members.insert(member.id, member);
        self.changes += 1;
        self.plan_changes += 1;
    }

    /// Handles a message from an authenticated peer.
    pub fn handle(&mut self, now: Instant, from: NodeId, message: MembershipMessage) {
        if from == self.own.id || self.is_outsider(&from) {
            return;
        }
        if let Err(reason) = message.validate() {
            self.actions.push_back(MembershipAction::Notify(Event::MessageDropped { from, reason }));
            return;
        }

        self.heard = true;
        self.unconfirmed.remove(&from);

        let mut sender_is_outdated = false;
        for update in message.updates {
            sender_is_outdated |= self.learn(now, from, update, true);
        }
        // If the sender has an outdated record of this node, the response includes the current record.
        let first: Vec<Update> = if sender_is_outdated { [self.own_update()].into() } else { Vec::new() };

        match message.body {
            Body::Ping { number } => {
                if !self.members.contains_key(&from) {
                    self.send_digest(from);
                }
                self.send(from, Body::Ack { number }, first);
            }
            Body::Ack { number } => {
                self.acknowledged(now, from, number);
                // This node now counts the sender as reachable, so the sender must not keep it down.
                if sender_is_outdated {
                    self.send(from, Body::Gossip, first);
                }
            }
            Body::PingRequest { number, target } => self.ping_for(now, from, number, target),
            Body::PingReply { number, reached } => self.replied(number, reached),
            Body::Digest { digest } => {
                if digest != self.digest() {
                    self.send_list(from);
                }
            }
            Body::List { after, until, members, answer } => {
                self.merge_list(now, from, IdRange { after, until }, members, answer)
            }
            Body::Gossip if sender_is_outdated => self.send(from, Body::Gossip, first),
            Body::Gossip => {}
        }

        self.gossip_if_due(now);
    }

    /// Returns a response without updates if a message is a ping from a member.
    pub(crate) fn acknowledgement(&self, from: &NodeId, message: &MembershipMessage) -> Option<MembershipMessage> {
        let Body::Ping { number } = message.body else { return None };
        (!self.is_outsider(from)).then(|| MembershipMessage { body: Body::Ack { number }, updates: Vec::new() })
    }

    /// Runs the timers that are due. An early or repeated call is harmless.
    pub fn timeout(&mut self, now: Instant) {
        if self.own.state.is_up() {
            self.compensate_for_pause(now);
            self.check_probes(now);
            self.check_suspicions(now);
            self.begin_probe(now);
            self.count_if_due(now);
            self.seek(now);
        }
        self.gossip_if_due(now);
    }

    /// Handles a new connection. If this node does not consider the peer up, it informs the peer immediately.
    pub fn peer_connected(&mut self, now: Instant, peer: NodeId) {
        if self.up.contains(&peer) || !self.own.state.is_up() || self.is_outsider(&peer) {
            return;
        }

        if !self.joined && self.contacts.contains(&peer) {
            self.send_list(peer);
        } else if self.members.contains_key(&peer) {
            self.redial(peer);
        }
        self.gossip_if_due(now);
    }

    /// Handles a lost or refused connection to a peer by probing that peer immediately.
    pub fn peer_lost(&mut self, now: Instant, peer: NodeId) {
        if self.own.state.is_up() && self.up.contains(&peer) {
            self.probe_on_evidence(now, peer);
            self.gossip_if_due(now);
        }
    }

    /// Announces that this node will leave soon.
    pub fn hand_over(&mut self, now: Instant) {
        Arc::make_mut(&mut self.own.meta).leaving = true;
        self.own.incarnation = self.own.incarnation.saturating_add(1);
        self.publish_own(now);
    }

    /// Announces that this node's IP address has changed.
    pub fn move_own(&mut self, from: core::net::IpAddr, to: core::net::IpAddr, now: Instant) {
        let meta = Arc::make_mut(&mut self.own.meta);
        for address in [&mut meta.gossip, &mut meta.tunnel] {
            if address.ip() == from {
                address.set_ip(to);
            }
        }

        self.own.incarnation = self.own.incarnation.saturating_add(1);
        self.publish_own(now);
    }

    /// Announces this node's engine labels if they have changed.
    pub fn relabel_own(&mut self, labels: BTreeMap<String, String>, now: Instant) {
        if self.own.meta.labels != labels {
            Arc::make_mut(&mut self.own.meta).labels = labels;
            self.own.incarnation = self.own.incarnation.saturating_add(1);
            self.publish_own(now);
        }
    }

    /// Leaves the cluster. This node informs several members, which spread the update, and stops probing.
    pub fn leave(&mut self, now: Instant) {
        Arc::make_mut(&mut self.own.meta).leaving = true;
        self.own.state = MemberState::Left;
        self.publish_own(now);

        let targets = self.up.choose(&mut self.random, LEAVE_FANOUT, None);
        let first: Vec<Update> = [self.own_update()].into();
        for target in targets {
            self.send(target, Body::Gossip, first.clone());
        }
    }

    /// Returns the next action.
    pub fn poll(&mut self) -> Option<MembershipAction> {
        self.actions.pop_front()
    }

    /// Returns the time at which [`Self::timeout`] is due.
    pub fn poll_timeout(&self) -> Instant {
        let gossip = self.updates.due().unwrap_or(NEVER);
        if !self.own.state.is_up() {
            return gossip;
        }

        let lost = mutation::on(Mutation::LostSuspicionTimer);
        let suspicion = self.suspicions.values().map(Suspicion::deadline).min().filter(|_| !lost);
        let grace = (!self.unconfirmed.is_empty()).then_some(self.timers.grace);
        let join = self.seeks().then_some(self.timers.join);

        let Timers { probe, redial, list, .. } = self.timers;
        let others = [suspicion, grace, join, self.probes.deadline()].into_iter().flatten();
        others.chain([gossip, probe, redial, list]).min().unwrap_or(NEVER)
    }

    /// Returns this node's own record.
    pub fn own(&self) -> &Member {
        &self.own
    }

    /// Returns `true` if this node has learned that it was considered down before the daemon started.
    pub fn was_down_before_start(&self) -> bool {
        self.was_down
    }

    /// Returns `true` if a member has responded with its list since this node started.
    pub(crate) fn has_joined(&self) -> bool {
        self.joined
    }

    /// Returns `true` if a node is up and its daemon runs with this epoch.
    pub(crate) fn is_running(&self, node: &NodeId, epoch: u64) -> bool {
        self.members().get(node).is_some_and(|member| member.state.is_up() && member.meta.epoch == epoch)
    }

    /// Returns all members, including this node.
    pub fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.members
    }

    /// Returns the other members that are up, in order of id.
    pub fn others_up(&self) -> &[NodeId] {
        self.up.all()
    }

    /// Returns `true` if the node is a member that is alive or suspect, and can therefore run tasks.
    pub fn is_up(&self, id: &NodeId) -> bool {
        self.members.get(id).is_some_and(|member| member.state.is_up())
    }

    /// Returns a counter that increases whenever [`Self::members`] changes.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns a counter that increases whenever a member comes up, goes down or changes its metadata.
    ///
    /// Most changes are suspicions and new incarnations, which do not affect the plan and are not counted.
    pub fn plan_changes(&self) -> u64 {
        self.plan_changes
    }

    /// Sends a message with piggybacked updates: the recipient's own record if needed, then `first`, then queued
    /// updates.
    fn send(&mut self, to: NodeId, body: Body, first: Vec<Update>) {
        let mut updates = self.record_to_refute(&to);
        updates.extend(first);
        let updates = self.updates.take(updates, 1, self.members.len());
        self.actions.push_back(MembershipAction::Send { to, message: MembershipMessage { body, updates } });
    }

    /// Returns a member's record if this node does not consider it alive, so that the member can refute it.
    ///
    /// This is Lifeguard's buddy system, applied to every message.
    fn record_to_refute(&self, id: &NodeId) -> Vec<Update> {
        let record = self.members.get(id).filter(|member| member.state != MemberState::Alive);
        record.map(|member| Update { member: member.clone(), accuser: self.own.id }).into_iter().collect()
    }

    /// Sends the queued updates to a few members if a gossip round is due.
    fn gossip_if_due(&mut self, now: Instant) {
        if self.updates.due().is_none_or(|due| due > now) {
            return;
        }

        let targets = self.up.choose(&mut self.random, FANOUT, None);
        let updates = self.updates.take(Vec::new(), targets.len().max(1), self.members.len());
        for to in targets {
            let message = MembershipMessage { body: Body::Gossip, updates: updates.clone() };
            self.actions.push_back(MembershipAction::Send { to, message });
        }
        self.updates.sent(now);
    }
}
