//! What a change of a report means to others.
//!
//! Input: an item of a report before and after a change. Output: the services whose names, pinned slots and rollouts
//! have to be looked at again.

use alloc::collections::BTreeSet;

use super::task::{TaskReport, TaskState};
use crate::id::{RolloutDirection, ServiceId};

/// What a change of a report means to others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Effect {
    /// Whether a rollout may have come further.
    pub(super) proves: bool,
    /// Whose tasks are not what they were.
    pub(super) services: Touched,
}

/// The services that a plan has to look at again after reports have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Touched {
    /// Those of which a task came to run, or runs no longer.
    pub answers: BTreeSet<ServiceId>,
    /// Those of which other slots may be pinned.
    pub pinned: BTreeSet<ServiceId>,
    /// Whether other services may be those that a node cannot start.
    pub blocked: bool,
}

impl Effect {
    /// Returns that of replacing all that was said of these services.
    pub(super) fn whole(services: BTreeSet<ServiceId>) -> Self {
        Self { proves: true, services: Touched { answers: services.clone(), pinned: services, blocked: false } }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.proves |= other.proves;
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

/// What a rollout can see in an item.
#[derive(PartialEq, Eq)]
pub(super) enum Proof {
    /// A task has run for long enough, in this direction; and whether for the whole monitor time.
    Stable(RolloutDirection, bool),
    /// A task has done its work.
    Complete,
    /// So many slots have failed.
    Failed(usize),
    /// No other task follows in a slot.
    Over,
}

/// Returns what a rollout can see in a task.
pub(super) fn proof(task: &TaskReport) -> Option<Proof> {
    match task.state {
        TaskState::Running => task.stable.map(|direction| Proof::Stable(direction, task.proven == Some(direction))),
        TaskState::Complete => Some(Proof::Complete),
        TaskState::Accepted
        | TaskState::Preparing
        | TaskState::Starting
        | TaskState::Stopping
        | TaskState::Failed
        | TaskState::Shutdown => None,
    }
}
