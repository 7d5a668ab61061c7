//! How have this node's tasks ended, and what follows from that for their slots?

pub(super) mod attempts;
mod early;
pub(super) mod failures;
mod identity;
pub(super) mod jobs;
pub(super) mod location;
mod rejoin;
pub(super) mod restart;
pub(super) mod retention;
pub(super) mod servers;
pub(super) mod start_failures;

use alloc::vec::Vec;

use self::attempts::Restarts;
use self::early::EarlyExits;
use self::failures::FailedSlots;
use self::identity::Identities;
use self::rejoin::Isolation;
use self::start_failures::StartFailures;
use super::outbox::Outbox;
use super::tasks::Tasks;
use super::tasks::task::Task;
use super::turn::Turn;
use crate::clock::Now;
use crate::id::{NodeId, ServiceId};

#[derive(Clone, Debug)]
pub(crate) struct History {
    pub(crate) restarts: Restarts,
    pub(crate) failures: FailedSlots,
    pub(crate) start_failures: StartFailures,
    pub(crate) identities: Identities,
    early: EarlyExits,
    isolation: Isolation,
}

impl History {
    pub(crate) fn new(own: NodeId, epoch: u64) -> Self {
        Self {
            restarts: Restarts::default(),
            failures: FailedSlots::default(),
            start_failures: StartFailures::default(),
            identities: Identities::new(own, epoch),
            early: EarlyExits::default(),
            isolation: Isolation::default(),
        }
    }

    /// Counts a task that exited by itself.
    pub(crate) fn count_exit(&mut self, now: Now, task: Task, outbox: &mut Outbox) {
        self.early.count(now, task, &mut self.restarts, &mut self.failures, outbox);
    }

    /// Updates the parts. Returns the services whose slots on this node must fall back to the base revision.
    pub(crate) fn watch(&mut self, turn: &Turn<'_>, tasks: &mut Tasks, outbox: &mut Outbox) -> Vec<ServiceId> {
        let Self { restarts, failures, start_failures, early, isolation, .. } = self;
        early.count_early(turn, tasks, restarts, failures, outbox);
        isolation.watch(turn, restarts, failures, start_failures, outbox);
        restarts.reset_abandoned(turn.cluster);
        start_failures.watch(turn, tasks, restarts, failures, outbox)
    }
}
