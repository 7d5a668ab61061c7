//! How far has an update come on this node?

pub(super) mod candidate;
pub(super) mod constraints;
pub(super) mod overdue;
mod ports;
pub(super) mod preparation;
pub(super) mod rolling;

use self::overdue::report_overdue;
use self::preparation::Preparations;
use self::rolling::watch_moved;
use super::history::History;
use super::outbox::Outbox;
use super::tasks::Tasks;
use super::turn::Turn;

#[derive(Clone, Debug, Default)]
pub(crate) struct Updates {
    pub(crate) preparations: Preparations,
}

impl Updates {
    pub(crate) fn watch(&mut self, turn: &Turn<'_>, tasks: &mut Tasks, history: &mut History, outbox: &mut Outbox) {
        ports::watch_ports(turn, tasks, &mut history.failures, outbox);
        watch_moved(turn, tasks, outbox);
        report_overdue(tasks, &mut history.failures, outbox);
        self.preparations.watch(turn, tasks, &mut history.restarts, outbox);
    }
}
