//! Finds the task that a slot on this node should run.

use super::rolling::revision_of;
use crate::agent::history::attempts::Restarts;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::Slot;
use crate::agent::turn::Turn;
use crate::id::TaskId;
use crate::intent::model::service::Service;
use crate::plan::rollout::Aim;

/// A slot that is assigned to this node, and the task that it should run.
#[derive(Clone, Copy)]
pub(crate) struct Candidate<'a, 'b> {
    pub(crate) slot: Slot,
    pub(crate) service: &'a Service,
    pub(crate) aim: Aim<'a>,
    /// The slot's last revision on this node.
    pub(crate) before: Option<u64>,
    /// The slot's unfinished tasks on this node.
    pub(crate) live: &'b [TaskId],
}

impl<'a, 'b> Candidate<'a, 'b> {
    pub(crate) fn of(
        turn: &Turn<'a>,
        tasks: &Tasks,
        restarts: &Restarts,
        slot: Slot,
        service: &'a Service,
        live: &'b [TaskId],
    ) -> Self {
        let before = revision_of(tasks, restarts, &slot, turn.goals.of(service).target.revision);
        Self { slot, service, aim: turn.goals.aim(service, slot.1, before), before, live }
    }
}
