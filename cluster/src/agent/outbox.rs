//! Collects what the agent asks of the rest of the core: actions, and the time of its next turn.

use alloc::collections::{BTreeSet, VecDeque};

use crate::clock::Instant;
use crate::id::{NodeId, RolloutDirection, ServiceId, TaskId};
use crate::intent::model::home::Home;
use crate::intent::model::service::container::VolumeName;
use crate::io::{Event, TaskCommand};
use crate::reports::attempts::{Attempts, AttemptsKey};
use crate::reports::host_paths::PathStates;
use crate::reports::item::Failures;
use crate::reports::start_failures::{StartFailure, StartFailureKey};
use crate::reports::task::TaskReport;
use crate::reports::waits::Waits;

/// An action that the agent requests. Actions must be carried out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "most actions are task orders, so boxing them would save no memory")]
pub enum AgentAction {
    /// Start, stop or remove a container.
    Task(TaskCommand),
    /// Add or update a task in this node's report.
    Report(TaskReport),
    /// Remove a task from this node's report.
    Retract(TaskId),
    /// Report which slots of a service failed in a rollout. `None` removes the item.
    ReportFailures(ServiceId, RolloutDirection, Option<Failures>),
    /// Durably report the restart history of a slot. `None` removes the item.
    ReportAttempts(AttemptsKey, Option<Attempts>),
    /// Report that this node cannot start a revision. `None` removes the item.
    ReportStartFailure(StartFailureKey, Option<StartFailure>),
    /// Report why slots that are assigned to this node start no task.
    ReportWaits(Waits),
    /// Report what this node has at the host paths that have no home.
    ReportHostPaths(PathStates),
    /// Report the services whose slots have changed anonymous volumes on this node.
    ReportAnonymousData(BTreeSet<ServiceId>),
    /// Report the members that keep going down and returning.
    ReportFlapping(BTreeSet<NodeId>),
    /// Claim the IPv4 block with this number for this node.
    ClaimBlock(u16),
    /// Ask a node to confirm that its report is current, because a start or stop on this node depends on it.
    AskConfirmation(NodeId),
    /// Record that a slot has completed its job or has left the base. The fields are the service, the value of
    /// [`Completions::revision`](crate::intent::model::job::Completions::revision) and the slot.
    Complete(ServiceId, u64, u32),
    /// Delete the completions that this node recorded for a job that was removed.
    ForgetCompletions(ServiceId),
    /// Claim a volume for this node. The task that starts next creates the volume.
    ClaimVolume(VolumeName),
    /// Record that a host path has its data on this node, or is shared.
    ClaimHome(Home),
    /// Record the id of the file system that has a home's path now.
    RecordFileSystem(VolumeName, u64),
    /// Notify operators.
    Notify(Event),
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Outbox {
    actions: VecDeque<AgentAction>,
    /// When the agent must reconcile again, even if nothing else changes.
    wake_at: Option<Instant>,
}

impl Outbox {
    pub(crate) fn push(&mut self, action: AgentAction) {
        self.actions.push_back(action);
    }

    pub(crate) fn extend(&mut self, actions: impl IntoIterator<Item = AgentAction>) {
        self.actions.extend(actions);
    }

    /// Adds or updates a task in this node's report.
    pub(crate) fn report(&mut self, task: &TaskReport) {
        self.push(AgentAction::Report(task.clone()));
    }

    pub(crate) fn contains(&self, action: &AgentAction) -> bool {
        self.actions.contains(action)
    }

    pub(crate) fn pop(&mut self) -> Option<AgentAction> {
        self.actions.pop_front()
    }

    /// Moves the wake-up time forward to `due`, if that is earlier.
    pub(crate) fn wake(&mut self, due: Instant) {
        self.wake_at = Some(self.wake_at.map_or(due, |at| at.min(due)));
    }

    pub(crate) fn wake_at(&self) -> Option<Instant> {
        self.wake_at
    }

    /// Cancels the wake-up. Each turn asks again for the times that it still needs.
    pub(crate) fn cancel_wake(&mut self) {
        self.wake_at = None;
    }
}
