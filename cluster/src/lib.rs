//! The core of shoal: the replicated state, the plan derived from it, and the agent that runs this node's tasks.
//!
//! The replicated state consists of intent (the desired state), membership, and reports (the observed state).
//!
//! This crate does no I/O. The caller owns the sockets, disks, clocks and containers. It passes events to [`Cluster`]
//! and carries out the actions that it gets back.

#![no_std]

extern crate alloc;

pub mod address;
pub mod agent;
mod byte_array;
pub mod clock;
pub mod config;
mod control;
pub mod crdt;
pub mod gossip;
pub mod hash;
pub mod id;
pub mod intent;
pub mod io;
pub mod knowledge;
pub mod limits;
pub mod maps;
pub mod membership;
pub mod mutation;
pub mod name;
pub mod opening;
pub mod plan;
pub mod record;
pub mod reports;
pub mod seed;
pub mod signer;
pub mod stored;
pub mod view;
pub mod wire;

mod outbox;
mod preview;

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::SocketAddr;
use core::time::Duration;

use crate::agent::Agent;
use crate::control::absence::Absence;
use crate::control::confirmation::Confirmation;
use crate::control::finished::FinishedSlots;
use crate::control::forgetting::ForgettingController;
use crate::control::planning::{PlanController, PlanUpdate};
use crate::control::recovery::RecoveryController;
use crate::control::rollouts::{self, RolloutController};
use crate::control::salvage::Salvage;
use crate::control::schedules::ScheduleController;
use crate::control::stability::StabilityController;
use crate::control::standing::StandingController;
use crate::control::tasks::TaskController;
use crate::control::trust::TrustController;
use crate::control::upgrade::FormatController;
use crate::control::volumes::VolumeController;
use crate::control::{Context, commands, members, removal};
use crate::crdt::Actor;
use crate::gossip::Gossip;
use crate::gossip::message::Message;
use crate::id::RolloutId;
use crate::intent::Intent;
use crate::intent::conflict::Conflict;
use crate::knowledge::ClockWatch;
use crate::membership::Membership;
use crate::mutation::Mutation;
use crate::outbox::Outbox;
use crate::plan::{Plan, StateRef};
use crate::record::{Record, Restored};
use crate::reports::Reports;
use crate::seed::Stream;
use crate::wire::extension::FORMAT;

pub use clock::{Instant, Now};
pub use config::Config;
pub use id::{NodeId, ObjectId, ServiceId, TaskId};
pub use io::{
    Action, CertificateCommand, Command, CommandError, Event, Input, MonitoringCommand, NewObject, Receipt,
    TaskCommand, TaskEvent, TaskOrder, TaskOutcome, TrustCommand,
};
pub use preview::Preview;
pub use view::Views;

/// The maximum number of times that the controllers run in one turn. Any remaining work is done in the next turn.
const STEPS_MAX: usize = 12;

/// How long cached views stay valid if nothing changes. Views contain ages, which go out of date by themselves.
const VIEW_AGE_MAX: Duration = Duration::from_secs(1);

/// The shortest pause of this node in which the others can declare it down.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The state machine of one node.
///
/// Each input or command starts a *turn*, in which the controllers react to the change and queue actions. The contract
/// with the caller is:
///
/// 1. `now.mono` never decreases while the process runs.
/// 2. The same seed, inputs and times produce the same actions, byte for byte.
/// 3. Actions are carried out in order. After [`Action::Persist`], no later action may take effect until the record is
///    durable.
/// 4. An early or repeated [`Input::Timeout`] is harmless.
/// 5. Each input causes a limited amount of work.
/// 6. Views describe the current state, not changes. The caller compares them with the actual state and reconciles.
#[derive(Clone, Debug)]
pub struct Cluster {
    ctx: Context,
    /// Identifies this start of the node. It is at least [`Config::epoch`].
    epoch: u64,
    /// The address on which this node listened before this start, if it was different.
    moved_from: Option<SocketAddr>,
    plan_controller: PlanController,
    task_controller: TaskController,
    stability_controller: StabilityController,
    recovery_controller: RecoveryController,
    rollout_controller: RolloutController,
    schedule_controller: ScheduleController,
    format_controller: FormatController,
    volume_controller: VolumeController,
    trust_controller: TrustController,
    standing_controller: StandingController,
    forgetting_controller: ForgettingController,
    finished_slots: FinishedSlots,
    /// Present while the node recovers from a damaged log.
    salvage: Option<Salvage>,
    /// The cached views, or `None` if they are out of date.
    views: Option<Arc<Views>>,
    views_computed_at: Instant,
    reported: view::Reported,
}

/// The stored records cannot be read. The node must not start, because it would lose writes that it has acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    #[error(
        "cannot read record {index} of the store ({reason}): move only the file state/log out of the data \
         directory, and start again to recover from the other nodes"
    )]
    Record {
        /// The position of the record, starting at 0.
        index: usize,
        reason: &'static str,
    },
    /// The cluster has moved to a format that this binary cannot read.
    #[error(
        "the data directory uses format {needs}, but this release supports only formats up to {FORMAT}: start the \
         release that last ran here, or a newer one. Nothing was changed"
    )]
    Format { needs: u16 },
}

impl Cluster {
    /// Restores a node from the records that it persisted earlier, in their original order. A new node has no records.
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

        Ok(Self::start(id, config, seed, now, restored))
    }

    fn start(own: NodeId, mut config: Config, seed: [u8; 32], now: Now, mut restored: Restored) -> Self {
        let damaged_log = config.damaged_log.take();
        let (salvage, salvaged) =
            damaged_log.map(|log| Salvage::begin(own, &log, &*config.signer, &mut restored)).unzip();

        // Using the wall clock keeps epochs unique even if the disk with the start counter was lost.
        let epoch = restored.next_epoch(&own, config.epoch.max(now.wall_ms / 1_000));
        let actor = Actor { node: own, epoch };
        let stream = |purpose: &str| Stream::new(&seed, purpose);

        let mut intent = Intent::new(actor, Arc::clone(&config.signer));
        restored.fill(&mut intent);
        let mut reports = Reports::new(own, epoch);
        restored.fill_report(&mut reports);

        let previous_address = restored.members.get(&own).map(|member| member.meta.gossip);
        let moved_from = previous_address.filter(|address| *address != config.meta.gossip);
        let absence = Absence::restore(&own, &config.meta, &restored, &intent);
        let confirmation = Confirmation::restore(core::mem::take(&mut restored.confirmed_off), now.mono);
        let stopped_slots = core::mem::take(&mut restored.stopped_slots);
        let membership = members::restore(actor, &config, stream("membership"), now.mono, restored);

        let contacts = config.contacts.iter().map(|(id, _)| id);
        let alone =
            membership.members().keys().chain(contacts).all(|node| *node == own || intent.out().contains_key(node));
        let gossip = Gossip::new(&config, alone, now.mono, stream);

        let mut plan = Plan::default();
        plan.pool = config.pool;
        if config.plans {
            plan = plan::follow(plan, &config.shoal, &intent, &membership, &reports);
        }

        let mut agent = Agent::new(own, epoch);
        agent.avoid_blocks(config.avoided_blocks.clone());
        agent.inherit(&intent);

        let mut ctx = Context {
            own,
            config,
            now,
            clock: ClockWatch::new(now),
            coverage: knowledge::Coverage::CatchingUp,
            holds: Default::default(),
            intent,
            membership,
            reports,
            plan,
            gossip,
            outbox: Outbox::default(),
            user: None,
            deployment: None,
            is_rehearsal: false,
            assigned_before_preview: None,
        };
        ctx.outbox.persist(&Record::Start(epoch));
        removal::restore(&mut ctx);
        if let Some(records) = salvaged {
            ctx.gossip.begin_recovery();
            for record in &records {
                ctx.outbox.persist(record);
            }
        } else {
            control::trust::restore(&mut ctx);
            if alone {
                ctx.outbox.notify(Event::Settled);
            }
        }

        let mut cluster = Self {
            epoch,
            moved_from,
            plan_controller: PlanController::new(now.mono),
            task_controller: TaskController::new(agent, stopped_slots),
            stability_controller: StabilityController::new(&ctx, absence),
            recovery_controller: RecoveryController::default(),
            rollout_controller: RolloutController::default(),
            schedule_controller: ScheduleController::default(),
            format_controller: FormatController::default(),
            volume_controller: VolumeController::default(),
            trust_controller: TrustController::new(&ctx.intent),
            standing_controller: StandingController::new(now.mono, confirmation),
            forgetting_controller: ForgettingController::default(),
            finished_slots: FinishedSlots::default(),
            salvage,
            views: None,
            views_computed_at: now.mono,
            reported: view::Reported::default(),
            ctx,
        };
        cluster.turn();
        cluster
    }

    /// Handles an input. This never fails or blocks: an invalid message is dropped and reported as an event.
    pub fn handle(&mut self, now: Now, input: Input) {
        let knowledge = self.ctx.knowledge();
        self.advance_clock(now);

        let ctx = &mut self.ctx;
        match input {
            Input::Received { from, message } => self.receive(from, &message),
            Input::PeerConnected(peer) if ctx.membership.is_outsider(&peer) => removal::send_removals(ctx, peer),
            Input::PeerConnected(peer) => {
                ctx.membership.peer_connected(ctx.now.mono, peer);
                ctx.with_gossip(|gossip, replica| gossip.connected(replica, peer));
            }
            Input::PeerLost(peer) => {
                ctx.membership.peer_lost(ctx.now.mono, peer);
                ctx.gossip.lost(&peer);
            }
            Input::SilentHosts(hosts) => ctx.membership.set_silent_hosts(ctx.now.mono, &hosts),
            Input::LinkDown(is_down) => self.standing_controller.is_link_down = is_down,
            Input::ClockCheck(check) => ctx.clock.check = check,
            Input::Task(event) => self.task_controller.handle_event(ctx, event),
            Input::Images(images) => ctx.reports.report_images(&images),
            Input::Usage(usage) => ctx.reports.report_usage(usage),
            Input::Conditions(conditions) => ctx.reports.report_conditions(conditions),
            Input::Listening(listening) => {
                ctx.reports.report_listening(&listening);
                self.task_controller.mark_due();
            }
            Input::HostAddresses(addresses) => ctx.reports.report_host_addresses(addresses),
            Input::Symptoms(symptoms) => ctx.reports.report_symptoms(symptoms),
            Input::Plugins(plugins) => ctx.reports.report_plugins(plugins),
            Input::ChangedVolumes(names) => {
                self.task_controller.agent.set_changed_volumes(names);
                self.task_controller.mark_due();
            }
            Input::HostPaths(findings) => {
                self.task_controller.agent.set_host_paths(findings);
                self.task_controller.mark_due();
            }
            Input::Containers(requests) => self.task_controller.set_containers(requests),
            Input::Timeout => {
                ctx.membership.timeout(ctx.now.mono);
                self.task_controller.handle_timeout(ctx.now);
                ctx.with_gossip(Gossip::timeout);
            }
        }
        self.turn();

        if self.ctx.knowledge() != knowledge {
            self.views = None;
        }
    }

    /// Runs an operator's command.
    pub fn apply(&mut self, now: Now, command: Command) -> Result<Receipt, CommandError> {
        self.advance_clock(now);
        let commands::Outcome { receipt, effect } = commands::run(&mut self.ctx, command)?;
        match effect {
            Some(commands::Effect::HoldVolumes(names)) => self.task_controller.hold_volumes(names),
            Some(commands::Effect::TakeOver) => {
                self.standing_controller.take_over(&self.ctx);
                self.views = None;
            }
            Some(commands::Effect::Salvage) => self.end_recovery(),
            None => {}
        }

        self.turn();
        Ok(receipt)
    }

    /// Copies the state, so that commands can be tried on another thread without any effect.
    pub fn preview(&self, now: Now) -> Preview {
        let mut ctx = self.ctx.clone();
        ctx.now = Now { mono: now.mono.max(ctx.now.mono), wall_ms: now.wall_ms };
        Preview::new(ctx, self.reported.clone())
    }

    /// Returns the response to a message that is a member's probe.
    ///
    /// The response reveals no state, so the caller may send it while it waits for records to become durable.
    pub fn answer_probe(&self, from: &NodeId, message: &[u8]) -> Option<Vec<u8>> {
        let Ok(Some(Message::Membership(probe))) = Message::decode(message) else { return None };
        Some(Message::Membership(self.ctx.membership.acknowledgement(from, &probe)?).encode())
    }

    /// Returns the next action. After each [`Self::handle`] and [`Self::apply`], call this until it returns `None`.
    pub fn poll(&mut self) -> Option<Action> {
        self.ctx.outbox.poll()
    }

    /// Returns the latest time at which the caller must send [`Input::Timeout`].
    pub fn poll_timeout(&self) -> Instant {
        let protocols = self.ctx.membership.poll_timeout().min(self.ctx.gossip.deadline(&self.ctx.intent));
        let controllers = [
            Some(self.plan_controller.deadline()),
            self.task_controller.deadline(),
            self.schedule_controller.deadline(),
            self.format_controller.deadline(),
        ];

        controllers.into_iter().flatten().fold(protocols, Instant::min)
    }

    /// Returns the current views, recomputing them if they are out of date.
    pub fn views(&mut self) -> &Views {
        self.current_views()
    }

    /// Like [`Self::views`], but returns a shared pointer that the caller can keep.
    pub fn shared_views(&mut self) -> Arc<Views> {
        Arc::clone(self.current_views())
    }

    /// Returns `true` if the views that were returned last are still current.
    pub fn has_views(&self) -> bool {
        self.views.is_some()
    }

    /// Returns the address on which this node listened before this start, if it was different.
    ///
    /// If the data directory was copied, the original node may still be running at that address.
    pub fn moved_from(&self) -> Option<SocketAddr> {
        self.moved_from
    }

    /// Returns the objects that were written concurrently. See [`Intent::conflicts`].
    pub fn conflicts(&self) -> Vec<Conflict> {
        self.ctx.intent.conflicts(self.ctx.config.tombstone_horizon)
    }

    /// Returns `true` if a new daemon may take over the lease of the tasks that must not run twice.
    ///
    /// Otherwise a daemon that keeps restarting would keep them running on a node that is cut off.
    pub fn may_take_lease(&self) -> bool {
        self.ctx.membership.has_majority() || self.task_controller.agent.is_guard_clear()
    }

    /// Returns `true` while the node waits for the state that it has lost. See [`Config::damaged_log`].
    pub fn is_recovering(&self) -> bool {
        self.salvage.is_some()
    }

    pub fn intent(&self) -> &Intent {
        &self.ctx.intent
    }

    pub fn membership(&self) -> &Membership {
        &self.ctx.membership
    }

    pub fn reports(&self) -> &Reports {
        &self.ctx.reports
    }

    pub fn plan(&self) -> &Plan {
        &self.ctx.plan
    }

    /// Returns the assignments for which the last turn started or stopped a task, or else the current assignments.
    ///
    /// The two can differ, because a task that starts or stops changes the plan in the same turn.
    pub fn assignments_behind(&self, task: &TaskId) -> &plan::placement::Assignments {
        let decision = self.task_controller.decisions.iter().rfind(|(id, _)| id == task);
        decision.map_or(&self.ctx.plan.assignments, |(_, assignments)| assignments)
    }

    /// Returns intent, membership, reports and the plan together.
    pub fn state(&self) -> StateRef<'_> {
        self.ctx.state()
    }

    /// Returns all records that a restart needs. The store may replace its contents with them.
    pub fn snapshot(&self) -> Vec<Vec<u8>> {
        let Context { own, intent, membership, reports, .. } = &self.ctx;
        let mut records = record::snapshot(self.epoch, membership.members().values(), intent, reports.of(own));
        records.extend(self.stability_controller.absence.record().map(|record| record.encode()));
        records.extend(self.standing_controller.confirmation.record().map(|record| record.encode()));
        records.extend(self.task_controller.record().map(|record| record.encode()));
        records.extend(self.finished_slots.records().map(|record| record.encode()));
        records
    }

    /// Returns the number of this node's last write to intent in this epoch, or 0 if there was none.
    ///
    /// Pass the number to [`Self::copies`] to find out whether the write has been replicated.
    pub fn written(&self) -> u64 {
        self.ctx.intent.vector().counter(&self.ctx.intent.actor())
    }

    /// Returns how many other nodes are known to have stored one of this node's writes on disk.
    pub fn copies(&self, write: u64) -> usize {
        if mutation::on(Mutation::CopiesOverstated) { self.others_up_count() } else { self.ctx.gossip.copies(write) }
    }

    /// Returns the number of other members that are up and could therefore store a write.
    pub fn others_up_count(&self) -> usize {
        self.ctx.others_up_count()
    }

    /// Returns the number of other members that have not left, whether they are up or down.
    pub fn others_count(&self) -> usize {
        self.ctx.others_count()
    }

    /// Returns the manager that is responsible for the verdict on a rollout.
    pub fn rollout_owner(&self, rollout: RolloutId) -> Option<NodeId> {
        rollouts::owner(&self.ctx, rollout)
    }

    /// Sets the current time. If the caller's monotonic clock goes backwards, time stands still instead.
    fn advance_clock(&mut self, now: Now) {
        let mono = now.mono.max(self.ctx.now.mono);
        if mono.since(self.views_computed_at) >= VIEW_AGE_MAX {
            self.views = None;
        }

        if self.ctx.others_count() > 0 && mono.since(self.ctx.membership.poll_timeout()) >= PAUSE_MIN {
            self.task_controller.agent.resume(mono);
        }

        self.ctx.now = Now { mono, wall_ms: now.wall_ms };
        self.ctx.clock.observe(self.ctx.now);
    }

    /// Decodes an untrusted message and passes it to the protocol that it belongs to.
    fn receive(&mut self, from: NodeId, bytes: &[u8]) {
        let ctx = &mut self.ctx;
        self.trust_controller.peer_authenticated(ctx, from);

        let message = match Message::decode(bytes) {
            Ok(Some(message)) => message,
            Ok(None) => return,
            Err(error) => return ctx.outbox.dropped(from, error.reason()),
        };

        if from == ctx.own {
            ctx.outbox.dropped(from, "a peer claims to be this node");
        } else if ctx.membership.is_outsider(&from) {
            removal::receive_from_outsider(ctx, from, message);
        } else if let Message::Membership(message) = message {
            members::receive(ctx, from, message);
        } else {
            if matches!(message, Message::Summary(_) | Message::Known(_)) {
                // The views include the last summary of each peer.
                self.views = None;
            }
            ctx.with_gossip(|gossip, replica| gossip.receive(replica, from, message));
        }
    }

    /// Runs the controllers until nothing changes, then sends the changes to other nodes.
    fn turn(&mut self) {
        self.task_controller.decisions.clear();
        if self.salvage.as_mut().is_some_and(|salvage| salvage.has_caught_up(&mut self.ctx)) {
            self.end_recovery();
        }
        for _ in 0..STEPS_MAX {
            if !self.run_controllers() {
                break;
            }
        }

        self.finished_slots.reconcile(&mut self.ctx);
        self.task_controller.retry_confirmations(&mut self.ctx);
        self.ctx.with_gossip(|gossip, replica| {
            gossip.open_rounds(replica);
            gossip.push(replica);
        });
    }

    fn end_recovery(&mut self) {
        if let Some(salvage) = self.salvage.take() {
            salvage.finish(&mut self.ctx);
            self.task_controller.inherit(&self.ctx);
            self.trust_controller = TrustController::new(&self.ctx.intent);
            self.views = None;
        }
    }

    /// Runs each controller once. Returns `true` if any of them changed something that the others may react to.
    fn run_controllers(&mut self) -> bool {
        let ctx = &mut self.ctx;
        self.trust_controller.handle_revoked_writes(ctx);
        removal::reconcile(ctx);
        let format_changed = self.format_controller.reconcile(ctx);
        members::run_actions(ctx);
        if self.standing_controller.reconcile(ctx) {
            self.task_controller.mark_due();
        }

        self.task_controller.watch_keys(ctx);

        let update = self.plan_controller.reconcile(ctx, self.task_controller.is_due());
        if update != PlanUpdate::Skipped {
            self.views = None;
        }

        // A stop cannot be undone, so the agent must not act on a plan that this node has just made obsolete.
        let plan_changed = update == PlanUpdate::Changed;
        let snapshots_changed = self.recovery_controller.reconcile(ctx, plan_changed);
        if self.stability_controller.reconcile(ctx, plan_changed) || snapshots_changed {
            self.task_controller.mark_due();
            return true;
        }

        let agent_ran = self.task_controller.reconcile(ctx, plan_changed);
        self.task_controller.run_actions(ctx);

        let mut changed = format_changed || plan_changed || agent_ran;
        if agent_ran {
            // The agent's new reports may move slots, so a verdict waits for the plan of the next step.
            self.rollout_controller.mark_due();
        } else if !self.plan_controller.is_postponed() {
            changed |= self.rollout_controller.reconcile(ctx, changed);
        }
        changed |= self.schedule_controller.reconcile(ctx);
        changed |= self.volume_controller.reconcile(ctx);
        changed |= self.trust_controller.reconcile(ctx);
        changed |= self.forgetting_controller.reconcile(ctx);
        changed
    }

    fn current_views(&mut self) -> &Arc<Views> {
        let views = self.views.take().unwrap_or_else(|| {
            self.views_computed_at = self.ctx.now.mono;
            self.reported.update(self.ctx.state());
            Arc::new(view::compute::views(&self.ctx, &self.reported, self.conflicts()))
        });
        self.views.insert(views)
    }
}
