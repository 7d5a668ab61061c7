//! Runs the agent, which manages this node's tasks, and turns its actions into reports, writes and task commands.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::Context;
use crate::agent::{Agent, AgentAction};
use crate::clock::{Instant, Now};
use crate::id::{ServiceId, TaskId};
use crate::intent::model::service::container::VolumeName;
use crate::io::{Action, TaskCommand, TaskEvent, TaskOrder};
use crate::plan::placement::Assignments;
use crate::record::Record;
use crate::reports::containers::ContainerRequest;
use crate::reports::stop::FORMAT_WITH_STOP_REASONS;

#[derive(Clone, Debug)]
pub(crate) struct TaskController {
    pub(crate) agent: Agent,
    /// Whether the agent must reconcile even if the plan is unchanged.
    reconcile_due: bool,
    /// The tasks that were started or stopped in this turn, with the assignments at that moment.
    pub(crate) decisions: Vec<(TaskId, Assignments)>,
    /// The value of [`Record::StoppedSlots`] on disk.
    persisted_slots: BTreeSet<(ServiceId, u32)>,
    /// The value of [`Intent::trust_changes`](crate::intent::Intent::trust_changes) when the agent last ran.
    trust_changes: u64,
}

impl TaskController {
    /// Creates a controller whose agent first reconciles when this node has caught up with the cluster.
    pub(crate) fn new(mut agent: Agent, stopped_slots: BTreeSet<(ServiceId, u32)>) -> Self {
        agent.restore_stopped_slots(stopped_slots.clone());
        Self { agent, reconcile_due: true, decisions: Vec::new(), persisted_slots: stopped_slots, trust_changes: 0 }
    }

    /// Returns the record that a snapshot of the node's state must include.
    pub(crate) fn record(&self) -> Option<Record> {
        (!self.persisted_slots.is_empty()).then(|| Record::StoppedSlots(self.persisted_slots.clone()))
    }

    /// Treats the current services as if they had been on disk when the node started.
    pub(crate) fn inherit(&mut self, ctx: &Context) {
        self.agent.inherit(&ctx.intent);
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.agent.poll_timeout()
    }

    pub(crate) fn handle_event(&mut self, ctx: &mut Context, event: TaskEvent) {
        // The report of the previous epoch stays valid until we know which containers survived the restart.
        if matches!(event, TaskEvent::Recovered(_)) {
            ctx.reports.begin();
        }

        self.agent.handle(ctx.now, event);
        self.reconcile_due = true;

        // Placement depends on the states of tasks, so the plan must include the event before the agent acts on it.
        self.run_actions(ctx);
    }

    pub(crate) fn handle_timeout(&mut self, now: Now) {
        if self.deadline().is_some_and(|due| due <= now.mono) {
            self.agent.timeout(now);
            self.reconcile_due = true;
        }
    }

    /// Tells the agent which volumes its tasks must not use.
    pub(crate) fn hold_volumes(&mut self, names: BTreeSet<VolumeName>) {
        self.agent.hold_volumes(names);
        self.reconcile_due = true;
    }

    /// Tells the agent which standalone containers need addresses.
    pub(crate) fn set_containers(&mut self, requests: Vec<ContainerRequest>) {
        self.agent.containers().replace(requests);
        self.reconcile_due = true;
    }

    /// Lets the agent reconcile if the plan or the agent's own state has changed. Returns `true` if the agent ran.
    pub(crate) fn reconcile(&mut self, ctx: &Context, plan_changed: bool) -> bool {
        if !ctx.is_ready() || !(plan_changed || self.reconcile_due) {
            return false;
        }

        self.reconcile_due = false;
        self.trust_changes = ctx.intent.trust_changes();
        self.agent.reconcile(ctx.now, ctx.state());
        true
    }

    /// Makes the agent reconcile if the key that it waits for may have arrived.
    pub(crate) fn watch_keys(&mut self, ctx: &Context) {
        self.reconcile_due |= self.agent.awaits_key() && self.trust_changes != ctx.intent.trust_changes();
    }

    /// Makes the agent reconcile at the next opportunity, even if the plan does not change again.
    pub(crate) fn mark_due(&mut self) {
        self.reconcile_due = true;
    }

    /// Returns `true` if the agent has work to do even if the plan does not change.
    pub(crate) fn is_due(&self) -> bool {
        self.reconcile_due
    }

    /// Runs the actions that the agent has queued.
    pub(crate) fn run_actions(&mut self, ctx: &mut Context) {
        while let Some(action) = self.agent.poll() {
            if let AgentAction::Task(
                TaskCommand::Start(TaskOrder { id, .. }) | TaskCommand::Stop(id) | TaskCommand::Drain(id),
            ) = &action
            {
                self.decisions.push((*id, ctx.plan.assignments.clone()));
            }
            run_action(ctx, action);
        }
        if let Some(containers) = self.agent.containers().poll() {
            ctx.reports.report_containers(&containers);
        }

        if *self.agent.stopped_slots() != self.persisted_slots {
            self.persisted_slots.clone_from(self.agent.stopped_slots());
            ctx.outbox.persist(&Record::StoppedSlots(self.persisted_slots.clone()));
        }
    }

    /// Asks again for the report confirmations that the agent is still waiting for, once per anti-entropy round.
    pub(crate) fn retry_confirmations(&self, ctx: &mut Context) {
        if ctx.gossip.rounds().deadline() > ctx.now.mono {
            return;
        }

        for node in self.agent.awaited() {
            ctx.with_gossip(|gossip, replica| gossip.ask_confirmation(replica, *node));
        }
    }
}

fn run_action(ctx: &mut Context, action: AgentAction) {
    match action {
        AgentAction::Task(command) => ctx.outbox.push(Action::Task(command)),
        AgentAction::Report(mut report) => {
            if ctx.intent.format() < FORMAT_WITH_STOP_REASONS {
                report.stop_reason = None;
            }
            ctx.reports.report_task(report);
        }
        AgentAction::Retract(id) => ctx.reports.retract_task(&id),
        AgentAction::ReportFailures(service, direction, failures) => {
            ctx.reports.report_failures(service, direction, failures.as_ref());
        }
        AgentAction::ReportAttempts(key, attempts) => {
            ctx.outbox.persist(&Record::Attempts(key, attempts.clone()));
            ctx.reports.report_attempts(key, attempts.as_ref());
        }
        AgentAction::ReportStartFailure(key, failure) => ctx.reports.report_start_failure(key, failure),
        AgentAction::ReportWaits(waits) => ctx.reports.report_waits(&waits),
        AgentAction::ReportHostPaths(states) => ctx.reports.report_host_paths(&states),
        AgentAction::ReportAnonymousData(services) => ctx.reports.report_anonymous_data(&services),
        AgentAction::ReportFlapping(members) => ctx.reports.report_flapping(members),
        AgentAction::ClaimBlock(number) => {
            let entry = ctx.intent.claim_block(ctx.now.wall_ms, number);
            ctx.publish(entry);
        }
        AgentAction::AskConfirmation(node) => {
            ctx.with_gossip(|gossip, replica| gossip.ask_confirmation(replica, node));
        }
        AgentAction::ClaimVolume(name) => {
            let entry = ctx.intent.claim_volume(ctx.now.wall_ms, &name);
            ctx.publish(entry);
        }
        AgentAction::ClaimHome(home) => {
            let entry = ctx.intent.claim_home(ctx.now.wall_ms, home);
            ctx.publish(entry);
        }
        AgentAction::RecordFileSystem(home, id) => {
            let entry = ctx.intent.record_file_system(ctx.now.wall_ms, &home, id);
            ctx.publish_all(entry);
        }
        AgentAction::Complete(service, revision, slot) => {
            let entry = ctx.intent.complete(ctx.now.wall_ms, &service, revision, slot);
            ctx.publish(entry);
        }
        AgentAction::ForgetCompletions(service) => {
            let entries = ctx.intent.forget_completions(ctx.now.wall_ms, &service, Some(&ctx.own));
            ctx.publish_all(entries);
        }
        AgentAction::Notify(event) => ctx.outbox.notify(event),
    }
}
