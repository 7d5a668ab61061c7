//! Updates the timers and memories of all parts, before any decision reads them. No task starts or stops here.

use super::history::jobs::record_completions;
use super::history::location::update_pinned;
use super::outbox::Outbox;
use super::parts::Parts;
use super::turn::Turn;

pub(crate) fn observe(parts: &mut Parts, turn: &mut Turn<'_>, outbox: &mut Outbox) {
    let Parts { tasks, addresses, rivals, storage, history, updates, .. } = parts;
    addresses.settle_block(turn, outbox);
    addresses.assign_containers(turn, tasks);
    record_completions(turn.cluster, tasks, outbox);
    update_pinned(turn, tasks);

    storage.anonymous.watch(turn, tasks, &storage.held, outbox);
    storage.host_paths.watch(turn, outbox);
    turn.goals.set_anonymous_data(storage.anonymous.slots().clone());

    for service in history.watch(turn, tasks, outbox) {
        turn.goals.fall_back(service);
    }
    updates.watch(turn, tasks, history, outbox);
    rivals.watch(turn, tasks, outbox);
}
