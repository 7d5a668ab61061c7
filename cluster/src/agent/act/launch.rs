//! Orders a task or a preparation from the executor.

use crate::address::Block;
use crate::agent::history::restart::Restart;
use crate::agent::history::retention::forget_oldest;
use crate::agent::outbox::{AgentAction, Outbox};
use crate::agent::parts::Parts;
use crate::agent::tasks::task::{Task, Trial};
use crate::agent::turn::Turn;
use crate::agent::updates::candidate::Candidate;
use crate::agent::updates::preparation::PREPARATION_POLL_INTERVAL;
use crate::intent::model::service::Service;
use crate::intent::model::service::generic::Supplies;
use crate::io::{TaskCommand, TaskOrder};
use crate::plan::rollout::Aim;
use crate::reports::task::TaskState;

/// The properties of a task that is about to start.
pub(crate) struct Launch<'a> {
    pub(crate) aim: Aim<'a>,
    pub(crate) trial: Option<Trial>,
    pub(crate) resources: Supplies,
    /// Whether the slot stays on this node when the task exits.
    pub(crate) pinned: bool,
    pub(crate) is_preparation: bool,
}

/// Starts a task. Returns `false` if there is no free address or no room in the report.
pub(crate) fn start_task(
    parts: &mut Parts,
    turn: &Turn<'_>,
    block: Block,
    service: &Service,
    slot: u32,
    launch: Launch<'_>,
    outbox: &mut Outbox,
) -> bool {
    let Turn { now, cluster, .. } = *turn;
    let Launch { aim, trial, resources, pinned, is_preparation } = launch;
    let Parts { tasks, addresses, rivals, history, updates, .. } = parts;
    debug_assert!(!aim.task.has_ciphertext(), "a task is decrypted before it starts");
    if tasks.is_full() && !forget_oldest(tasks, outbox) {
        return false;
    }

    let Some(host) = addresses.take_host(tasks) else { return false };

    let number = tasks.next_number();
    // A preparation leaves the pending task to its successor.
    let (id, origin) = if is_preparation {
        (history.identities.unrelated_id(number), None)
    } else {
        let (id, origin) = history.identities.identify(turn, tasks, service, slot, number);
        (id, Some(origin))
    };
    let order = TaskOrder {
        id,
        service: service.id,
        service_name: service.spec.name.clone(),
        slot,
        revision: aim.revision,
        addresses: block.host(host),
        fenced: service.spec.is_fenced()
            || (rivals.single_writer.has_peers && service.spec.has_lease(aim.task, cluster.intent.claims())),
        resources,
        origin,
        spec: aim.task.clone(),
    };
    let mut task = Task::new(&order, number, now.wall_ms);
    task.trial = trial;
    task.pinned = pinned;
    task.is_preparation = is_preparation;
    task.report.is_stand_in = rivals.takeover.needs_stand_in(task.slot());

    tasks.insert(task, outbox);
    if is_preparation {
        outbox.push(AgentAction::Task(TaskCommand::Prepare(order)));
    } else {
        updates.preparations.remove((service.id, slot));
        rivals.takeover.settle((service.id, slot));
        outbox.push(AgentAction::Task(TaskCommand::Start(order)));
    }
    true
}

/// Starts a preparation, unless the slot has one or must wait for its restart delay.
pub(crate) fn prepare<'a>(parts: &mut Parts, turn: &Turn<'a>, candidate: Candidate<'a, '_>, outbox: &mut Outbox) {
    let Turn { now, cluster, ref goals, .. } = *turn;
    let Candidate { slot, service, aim, .. } = candidate;
    let Some(block) = turn.block else { return };
    let is_changing =
        |task: &Task| task.slot() == slot && !task.report.state.is_final() && task.report.state != TaskState::Running;
    if parts.tasks.values().any(is_changing) {
        return;
    }
    let Some(task) = cluster.intent.decryptor().task(aim.task.clone()) else { return };

    let restarts = &mut parts.history.restarts;
    restarts.follow(slot, service, aim.revision).wake(now.mono);
    restarts.learn(now, cluster, slot, service, aim);
    parts.updates.preparations.set(slot, aim.revision, false);
    if !restarts.get(&slot).is_some_and(Restart::is_ready) {
        return;
    }

    let trial = goals.trial(service, slot.1, aim.revision);
    let pinned = cluster.plan.holds_slots(service);
    let launch =
        Launch { aim: Aim { task: &task, ..aim }, trial, resources: Supplies::new(), pinned, is_preparation: true };
    if !start_task(parts, turn, block, service, slot.1, launch, outbox) {
        // Only the old task can free an address, so the update would otherwise wait forever.
        parts.updates.preparations.set(slot, aim.revision, true);
        outbox.wake(now.mono + PREPARATION_POLL_INTERVAL);
    }
}
