//! May another node run a slot, or write to its data?

pub(super) mod absences;
mod confirmations;
pub(super) mod guard;
pub(super) mod removed_writers;
pub(super) mod single_writer;
pub(super) mod takeover;

use self::absences::Absences;
use self::confirmations::Confirmations;
use self::guard::Guard;
use self::removed_writers::RemovedWriters;
use self::single_writer::{Known, SingleWriter, WriterCheck};
use self::takeover::Takeover;
use super::outbox::Outbox;
use super::tasks::Tasks;
use super::tasks::task::Slot;
use super::turn::Turn;
use crate::intent::model::service::Service;

#[derive(Clone, Debug, Default)]
pub(crate) struct Rivals {
    pub(crate) absences: Absences,
    pub(crate) takeover: Takeover,
    pub(crate) single_writer: SingleWriter,
    removed_writers: RemovedWriters,
    pub(crate) guard: Guard,
    pub(crate) confirmations: Confirmations,
}

impl Rivals {
    /// Updates the parts. Each part may read the parts before it.
    pub(crate) fn watch(&mut self, turn: &Turn<'_>, tasks: &mut Tasks, outbox: &mut Outbox) {
        let Turn { now, cluster, .. } = *turn;
        self.absences.update(now.mono, cluster.membership);
        self.takeover.watch(turn, tasks, &self.absences, outbox);
        self.single_writer.watch(turn, tasks, outbox);
        self.removed_writers.update(now, cluster);
        self.guard.watch(turn, tasks, &self.takeover, outbox);
    }

    /// See [`SingleWriter::check`].
    pub(crate) fn check_writers<'a>(&self, turn: &Turn<'a>, slot: Slot, service: &'a Service) -> Option<WriterCheck> {
        let known =
            Known { absences: &self.absences, takeover: &self.takeover, removed_writers: &self.removed_writers };
        self.single_writer.check(turn, known, slot, service)
    }
}
