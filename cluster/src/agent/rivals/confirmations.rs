//! Asks other nodes to confirm the reports on which a start or a stop on this node depends.

use alloc::collections::BTreeSet;

use super::single_writer::SingleWriter;
use crate::agent::outbox::{AgentAction, Outbox};
use crate::agent::tasks::Tasks;
use crate::agent::turn::Turn;
use crate::id::NodeId;
use crate::reports::task::TaskState;

#[derive(Clone, Debug, Default)]
pub(crate) struct Confirmations {
    /// The nodes whose confirmation this node is waiting for.
    awaited: BTreeSet<NodeId>,
}

impl Confirmations {
    pub(crate) fn awaited(&self) -> impl Iterator<Item = &NodeId> {
        self.awaited.iter()
    }

    /// Asks for the confirmations that local slots are waiting for. A task that moves away waits until its new node
    /// has confirmed its report, because that node may have restarted since it sent the report.
    pub(crate) fn ask(&mut self, turn: &Turn<'_>, tasks: &Tasks, single_writer: &SingleWriter, outbox: &mut Outbox) {
        let cluster = turn.cluster;
        let live = tasks.values().filter(|task| task.report.state == TaskState::Running);
        let nodes =
            live.filter_map(|task| cluster.plan.assignments.get(&task.slot())).filter(|node| **node != turn.own);
        let unconfirmed = |node: &&NodeId| cluster.membership.is_up(node) && !cluster.reports.is_confirmed(node);
        let mut awaited: BTreeSet<NodeId> = nodes.filter(unconfirmed).copied().collect();
        awaited.extend(&single_writer.unconfirmed);

        let fresh = awaited.difference(&self.awaited).copied();
        outbox.extend(fresh.map(AgentAction::AskConfirmation));
        self.awaited = awaited;
    }
}
