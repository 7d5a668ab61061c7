//! Describes how a change to a report affects DNS names, pinned slots and rollouts, so that only those are recomputed.

use alloc::collections::BTreeSet;

use super::start_failures::Cause;
use super::task::{TaskReport, TaskState};
use crate::id::{RolloutDirection, ServiceId};

/// The effect of one or more changes to a report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Effect {
    /// Whether a rollout may have advanced.
    pub(super) affects_rollout: bool,
    pub(super) services: Touched,
}

/// The services that the plan must recompute after reports have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Touched {
    /// The services of which a task has started or stopped running, which changes DNS answers.
    pub answers: BTreeSet<ServiceId>,
    /// The services whose pinned slots, locations or finished slots may have changed.
    pub pinned: BTreeSet<ServiceId>,
    /// Whether a node's stability, its snapshots, or the set of services that it cannot start, may have changed.
    pub blocked: bool,
}

impl Effect {
    /// Returns the effect of replacing everything that a node has reported about these services.
    pub(super) fn whole(services: BTreeSet<ServiceId>) -> Self {
        Self {
            affects_rollout: true,
            services: Touched { answers: services.clone(), pinned: services, blocked: false },
        }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.affects_rollout |= other.affects_rollout;
        self.services.add(other.services);
    }
}

impl Touched {
    pub(super) fn add(&mut self, other: Self) {
        self.answers.extend(other.answers);
        self.pinned.extend(other.pinned);
        self.blocked |= other.blocked;
    }
}

/// The part of an item that matters to a rollout.
#[derive(PartialEq, Eq)]
pub(super) enum RolloutSignal {
    /// A task is stable in this direction. The flag is set once it has run for the whole monitor period.
    Stable(RolloutDirection, bool),
    /// A task has exited by itself. Without a rollout, that lets the next outdated slot be replaced.
    Exited,
    /// This many slots have failed.
    Failed(usize),
    /// No further task will start in a slot.
    Over,
    /// The node cannot start a revision. The flag is set while it restores the previous revision.
    CannotStart(Cause, bool),
}

pub(super) fn rollout_signal(task: &TaskReport) -> Option<RolloutSignal> {
    match task.state {
        TaskState::Running => {
            task.stable.map(|direction| RolloutSignal::Stable(direction, task.proven == Some(direction)))
        }
        TaskState::Complete | TaskState::Failed => Some(RolloutSignal::Exited),
        TaskState::Accepted
        | TaskState::Preparing
        | TaskState::Starting
        | TaskState::Stopping
        | TaskState::Shutdown => None,
    }
}
