//! Decides which finished tasks this node forgets.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::restart::STABLE;
use crate::agent::outbox::Outbox;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::{Slot, Task};
use crate::id::TaskId;
use crate::intent::model::verbatim::finished_tasks_kept;
use crate::plan::StateRef;

/// Forgets the finished tasks of removed slots and those beyond the history limit.
pub(crate) fn forget_finished(cluster: StateRef<'_>, tasks: &mut Tasks, outbox: &mut Outbox) {
    let mut history: BTreeMap<Slot, Vec<(u64, TaskId)>> = BTreeMap::new();
    for task in tasks.values().filter(|task| task.report.state.is_final()) {
        history.entry(task.slot()).or_default().push((task.number, task.report.id));
    }

    let kept = finished_tasks_kept(&cluster.intent.settings().verbatim);
    for (slot, mut finished) in history {
        let wanted = cluster.intent.service(&slot.0).is_some_and(|service| service.spec.has_slot(slot.1))
            || cluster.intent.is_frozen(&slot.0);
        finished.sort_unstable();
        let surplus = if wanted { finished.len().saturating_sub(kept) } else { finished.len() };
        let spared = usize::from(wanted && surplus > 0 && first_must_hold(tasks, &finished));
        for (_, id) in &finished[spared..][..surplus] {
            tasks.forget(*id, outbox);
        }
    }
}

/// Returns `true` if the oldest finished task pins the slot and must be kept. That is needed when the later tasks
/// exit in such quick succession that they could be forgotten before another node learns of them.
fn first_must_hold(tasks: &Tasks, history: &[(u64, TaskId)]) -> bool {
    let [first, second, .., last] = history else { return false };
    let [first, second, last] = [first, second, last].map(|(_, id)| &tasks[id].report);
    first.held && u128::from(last.since_ms.saturating_sub(second.since_ms)) < STABLE.as_millis()
}

/// Forgets the oldest finished task. The first task that pins a slot is forgotten only as a last resort. Returns
/// `false` if there is no finished task.
pub(crate) fn forget_oldest(tasks: &mut Tasks, outbox: &mut Outbox) -> bool {
    let mut finals: Vec<&Task> = tasks.values().filter(|task| task.report.state.is_final()).collect();
    finals.sort_unstable_by_key(|task| task.number);

    let mut pinned = BTreeSet::new();
    let spare = finals.iter().find(|task| !(task.report.held && pinned.insert(task.slot())));
    let Some(oldest) = spare.or(finals.first()).map(|task| task.report.id) else { return false };

    tasks.forget(oldest, outbox);
    true
}
