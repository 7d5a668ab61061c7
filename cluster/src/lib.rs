//! The pure core of shoal: three replicated planes, the plan derived from them, and this node's agent.
//!
//! Sans-IO: the caller owns sockets, disks, clocks and containers, hands in what happened and carries out what
//! comes back. See [`Cluster`] for the contract.

#![no_std]

extern crate alloc;

pub mod address;
pub mod agent;
pub mod bytes;
pub mod clock;
pub mod config;
mod control;
pub mod crdt;
pub mod gossip;
pub mod hash;
pub mod id;
pub mod intent;
pub mod io;
pub mod limits;
pub mod membership;
pub mod mutation;
pub mod name;
pub mod plan;
pub mod record;
pub mod reports;
pub mod seed;
pub mod signer;
pub mod view;
pub mod wire;

mod outbox;

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::SocketAddr;

use crate::agent::Agent;
use crate::control::planning::Planning;
use crate::control::rollouts::RolloutController;
use crate::crdt::Actor;
use crate::gossip::Gossip;
use crate::intent::Intent;
use crate::intent::conflict::Conflict;
use crate::membership::Membership;
use crate::membership::member::{Member, MemberState};
use crate::mutation::Mutation;
use crate::outbox::Outbox;
use crate::plan::{Plan, Planes};
use crate::record::{Record, Restored};
use crate::reports::Reports;
use crate::seed::Stream;
use crate::wire::extension::FORMAT;

pub use clock::{Instant, Now};
pub use config::Config;
pub use id::{NodeId, ObjectId, ServiceId, TaskId};
pub use io::{
    Action, Command, CommandError, Event, Input, NewObject, Receipt, TaskCommand, TaskEvent, TaskOrder, TrustCommand,
};
pub use view::Views;

/// One node's core.
///
/// The contract: (1) `now.mono` never goes back within a run; (2) the same seed, inputs and times give the same
/// actions, byte for byte; (3) an action may rely on those before it: after [`Action::Persist`], nothing later
/// leaves until the record is durable; (4) [`Input::Timeout`] early or twice is harmless; (5) one input does bounded
/// work; (6) views are levels, not edges: the edge compares and reconciles.
#[derive(Debug)]
pub struct Cluster {
    own: NodeId,
    config: Config,
    /// Which start of this node this is; never less than the configuration says.
    epoch: u64,
    now: Now,
    /// Where this node listened before this start, if elsewhere.
    moved_from: Option<SocketAddr>,
    intent: Intent,
    membership: Membership,
    reports: Reports,
    gossip: Gossip,
    plan: Plan,
    planning: Planning,
    rollout_controller: RolloutController,
    ratchet: control::upgrade::Ratchet,
    trust_controller: control::trust::TrustController,
    agent: Agent,
    /// Whether the agent must act though no plane changed.
    agent_due: bool,
    outbox: Outbox,
    views: Option<Arc<Views>>,
    /// When the views were computed.
    viewed: Instant,
}

/// The records cannot be read back. The node must not start: it would break promises that it made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// A record does not decode.
    #[error(
        "record {index} of the store does not decode ({reason}): restore the data directory from a backup, \
         or remove it and join again"
    )]
    Record {
        /// Its position, from 0.
        index: usize,
        /// What is wrong with it.
        reason: &'static str,
    },
    /// The shoal has moved to a format that this binary cannot read.
    #[error(
        "the data directory needs a shoal that reads format {needs}, and this one reads up to {FORMAT}: start the release that \
         ran here last, or a later one. Nothing was changed"
    )]
    Format {
        /// The format that the records need.
        needs: u16,
    },
}

impl Cluster {
    /// Makes the core of a node from the records that its earlier epochs made durable (none at first), in order.
    pub fn restore(
        id: NodeId,
        config: Config,
        seed: [u8; 32],
        now: Now,
        records: impl Iterator<Item = Vec<u8>>,
    ) -> Result<Self, RestoreError> {
        let mut restored = Restored::default();
        for (index, bytes) in records.enumerate() {
            record::check_format(&bytes)?;
            let record = Record::decode(&bytes).map_err(|reason| RestoreError::Record { index, reason })?;
            restored.add(record);
        }
        Ok(Self::make(id, config, seed, now, restored))
    }

    fn make(own: NodeId, config: Config, seed: [u8; 32], now: Now, mut restored: Restored) -> Self {
        // The wall clock keeps epochs apart even if a disk was lost with the count of the starts.
        let epoch = restored.next_epoch(&own, config.epoch.max(now.wall_ms / 1_000));
        let stream = |purpose: &str| Stream::new(&seed, purpose);
        let mut intent = Intent::new(Actor { node: own, epoch }, Arc::clone(&config.signer));
        restored.fill(&mut intent);
        let mut reports = Reports::new(own, epoch);
        restored.fill_report(&mut reports);
        let before = restored.members.get(&own).map(|member| member.meta.gossip);
        let moved_from = before.filter(|address| *address != config.meta.gossip);
        let membership =
            control::turn::membership(Actor { node: own, epoch }, &config, stream("membership"), now.mono, restored);
        let others = membership.members().keys().chain(config.contacts.iter().map(|(id, _)| id));
        let alone = others.into_iter().all(|other| *other == own);
        let gossip = Gossip::new(&config, alone, now.mono, stream);
        let mut plan = Plan::default();
        plan.pool = config.pool;
        if config.plans {
            plan = plan::follow(plan, &config.shoal, &intent, &membership, &reports);
        }
        let mut cluster = Self {
            own,
            config,
            epoch,
            now,
            moved_from,
            intent,
            membership,
            reports,
            gossip,
            plan,
            planning: Planning::new(now.mono),
            rollout_controller: RolloutController::default(),
            ratchet: control::upgrade::Ratchet::default(),
            trust_controller: control::trust::TrustController::default(),
            agent: Agent::new(own, epoch),
            agent_due: alone,
            outbox: Outbox::default(),
            views: None,
            viewed: now.mono,
        };
        cluster.agent.shunned_blocks.clone_from(&cluster.config.shunned_blocks);
        cluster.outbox.persist(&Record::Start(epoch));
        cluster.recall_removals();
        cluster.recall_roles();
        if alone {
            cluster.outbox.notify(Event::Settled);
        }
        cluster.turn();
        cluster
    }

    /// Takes in what happened. Never fails and never blocks; hostile bytes are counted and dropped.
    pub fn handle(&mut self, now: Now, input: Input) {
        self.advance(now);
        match input {
            Input::Received { from, message } => self.receive(from, &message),
            Input::PeerConnected(peer) if self.membership.is_outsider(&peer) => self.tell_removals(peer),
            Input::PeerConnected(peer) => {
                self.membership.peer_connected(self.now.mono, peer);
                self.gossip(|gossip, replica| gossip.connected(replica, peer));
            }
            Input::PeerLost(peer) => {
                self.membership.peer_lost(self.now.mono, peer);
                self.gossip.lost(&peer);
            }
            Input::Task(event) => self.task_event(event),
            Input::Images(images) => self.reports.report_images(&images),
            Input::Usage(usage) => self.reports.report_usage(usage),
            Input::Conditions(conditions) => self.reports.report_conditions(conditions),
            Input::Timeout => self.timeout(),
        }
        self.turn();
    }

    /// Carries out a command of an operator, or returns why not.
    pub fn apply(&mut self, now: Now, command: Command) -> Result<Receipt, CommandError> {
        self.advance(now);
        let receipt = self.command(command)?;
        self.turn();
        Ok(receipt)
    }

    /// Returns what to do next: drain after each `handle` and `apply`, carry out in order.
    pub fn poll(&mut self) -> Option<Action> {
        self.outbox.poll()
    }

    /// Returns when [`Input::Timeout`] is due at the latest.
    pub fn poll_timeout(&self) -> Instant {
        let gossip = self.gossip.deadline(&self.intent);
        let others = self.membership.poll_timeout().min(self.planning.deadline()).min(gossip);
        self.agent.poll_timeout().into_iter().chain(self.ratchet.deadline()).fold(others, Instant::min)
    }

    /// Returns the present views, and recomputes them if anything changed.
    pub fn views(&mut self) -> &Views {
        self.present_views()
    }

    /// Returns the same, to keep.
    pub fn shared_views(&mut self) -> Arc<Views> {
        Arc::clone(self.present_views())
    }

    /// Returns `true` if the views that were returned last are still the present ones.
    pub fn has_views(&self) -> bool {
        self.views.is_some()
    }

    /// Returns where this node listened before this start, if elsewhere: if it was copied, the other one may still
    /// run.
    pub fn moved_from(&self) -> Option<SocketAddr> {
        self.moved_from
    }

    /// Returns the objects that were written concurrently: see [`Intent::conflicts`].
    pub fn conflicts(&self) -> Vec<Conflict> {
        self.intent.conflicts(self.config.tombstone_horizon)
    }

    /// Returns the intent plane, to read.
    pub fn intent(&self) -> &Intent {
        &self.intent
    }

    /// Returns the membership plane, to read.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the reports plane, to read.
    pub fn reports(&self) -> &Reports {
        &self.reports
    }

    /// Returns the present plan, to read.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Returns the records that a restart needs, complete: the store may replace all it has by these.
    pub fn snapshot(&self) -> Vec<Vec<u8>> {
        record::snapshot(self.epoch, self.membership.members().values(), &self.intent, self.reports.of(&self.own))
    }

    /// Returns the planes and the present plan, to read.
    pub fn planes(&self) -> Planes<'_> {
        Planes { intent: &self.intent, membership: &self.membership, reports: &self.reports, plan: &self.plan }
    }

    /// Returns the number of this node's last write of intent in this epoch, 0 if there was none: see
    /// [`Self::copies`].
    pub fn written(&self) -> u64 {
        self.intent.vector().counter(&self.intent.actor())
    }

    /// Returns how many other nodes have this node's write with this number on disk, as far as is known here.
    pub fn copies(&self, write: u64) -> usize {
        if mutation::on(Mutation::CopiesOverstated) { self.others_up_count() } else { self.gossip.copies(write) }
    }

    /// Returns how many other members are up, which might store a write.
    pub fn others_up_count(&self) -> usize {
        self.membership.members().values().filter(|member| member.state.is_up()).count().saturating_sub(1)
    }

    /// Returns how many other members there are, up or not, that have not left.
    pub fn others_count(&self) -> usize {
        let is_counted = |member: &&Member| member.id != self.own && member.state != MemberState::Left;
        self.membership.members().values().filter(is_counted).count()
    }
}
