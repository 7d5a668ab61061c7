//! Stores the slots that other nodes have finished.
//!
//! Reports are not stored, so after a power cut only the slot's own node would know that it must not run again. A
//! node reports the stored slots as its own after its next start.

use alloc::collections::BTreeMap;

use super::Context;
use crate::id::NodeId;
use crate::limits::ATTEMPTS_PER_NODE_MAX;
use crate::mutation::{self, Mutation};
use crate::plan::attempts;
use crate::record::Record;
use crate::reports::attempts::{Attempts, AttemptsKey};

/// The rest of a report is left for the node's own slots.
const COPIES_MAX: usize = ATTEMPTS_PER_NODE_MAX / 2;

#[derive(Clone, Debug, Default)]
pub(crate) struct FinishedSlots {
    /// The change counters of the rollout reports and of the specs at the last check.
    seen: (u64, u64),
    stored: BTreeMap<AttemptsKey, Attempts>,
}

impl FinishedSlots {
    pub(crate) fn reconcile(&mut self, ctx: &mut Context) {
        let changes = (ctx.reports.rollout_changes(), ctx.intent.spec_changes());
        if core::mem::replace(&mut self.seen, changes) == changes || mutation::on(Mutation::FinishedSlotsNotStored) {
            return;
        }

        let finished = finished_on(ctx, |_| true);
        for key in self.stored.keys().filter(|key| !finished.contains_key(key)) {
            let own = ctx.reports.of(&ctx.own).and_then(|report| report.attempts.get(key)).cloned();
            ctx.outbox.persist(&Record::Attempts(*key, own));
        }
        for (key, past) in finished.iter().filter(|(key, past)| self.stored.get(key) != Some(past)) {
            ctx.outbox.persist(&Record::Attempts(*key, Some(past.clone())));
        }
        self.stored = finished;
    }

    /// Returns the records that a snapshot of the node's state must end with.
    pub(crate) fn records(&self) -> impl Iterator<Item = Record> {
        self.stored.iter().map(|(key, past)| Record::Attempts(*key, Some(past.clone())))
    }
}

/// Copies the finished slots of a node into this node's report, before the other report is dropped.
pub(super) fn adopt(ctx: &mut Context, node: NodeId) {
    for (key, past) in finished_on(ctx, |other| *other == node) {
        ctx.reports.report_attempts(key, Some(&past));
        ctx.outbox.persist(&Record::Attempts(key, Some(past)));
    }
}

/// Returns the finished slots that the selected nodes report, and that this node's report lacks.
fn finished_on(ctx: &Context, is_selected: impl Fn(&NodeId) -> bool) -> BTreeMap<AttemptsKey, Attempts> {
    let mut finished = BTreeMap::new();
    let Some(own) = ctx.reports.of(&ctx.own) else { return finished };

    let reported = ctx.reports.iter().filter(|(node, _)| is_selected(node)).flat_map(|(_, report)| &report.attempts);
    for (key, past) in reported.filter(|(key, past)| past.is_over() && own.attempts.get(key) < Some(past)) {
        let (id, slot, revision) = *key;
        if own.attempts.len() + finished.len() < COPIES_MAX
            && !finished.contains_key(key)
            && let Some(service) = ctx.intent.service(&id).filter(|service| !service.spec.mode.is_global())
            && attempts::matter(&ctx.intent, service, slot, revision, past)
            && attempts::known(&ctx.reports, service, slot, revision) == Some(past)
        {
            finished.insert(*key, past.clone());
        }
    }
    finished
}
