//! Promise 4: after the heal, each assigned slot runs exactly one task, on its node and with the right revision.
//!
//! An unassigned slot may keep at most one task, and no other tasks may run. The exceptions are:
//!
//! - If the new revision of a slot keeps failing, older tasks may keep running on other nodes.
//! - An outdated task keeps running if the secrets or configs of its successor are lost.
//! - While a rollout is paused, slots keep their revision. No more slots are empty than may have been in progress.
//! - If the tasks of unassigned slots fill a node, the slots assigned to that node may wait or keep running on their
//!   old node. The rollout of their service may wait too. The slots that it has not reached may then be empty if the
//!   previous revision is flawed or has finished in them. [`super::stranded`] checks that no other node has room.
//! - A slot on a node that cannot start containers may be empty or outdated, but only if no other node is eligible.
//! - A node keeps its outdated tasks while it blames its host for a flawed revision.
//! - While an update is held up, a task stays with the volumes of its revision, or on a node that the update excludes,
//!   wherever its slot is assigned.
//! - Without a majority, no fenced task runs.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::{Mode, RestartCondition, Service};
use shoal_cluster::intent::model::update::{UpdateOrder, Verdict};
use shoal_cluster::plan::rollout::{self, Goal};
use shoal_cluster::{Cluster, NodeId, ServiceId, TaskOrder};

use super::assertions::Assertion;
use super::exceptions::Exception;
use super::{room, start_failures};
use crate::node::Node;
use crate::workload;
use crate::world::World;

type SlotKey = (ServiceId, u32);

/// What the spec and the plan say about one slot.
#[derive(Clone, Copy, Debug)]
struct Wanted {
    /// The node that should run the slot.
    at: Option<NodeId>,
    /// The revision that the slot should run, or the reason why it may run any revision.
    revision: Result<u64, Exception>,
    /// Whether the tasks that the slot starts may keep failing.
    is_flawed: bool,
    /// Whether its tasks may never start on the assigned node, so that older tasks keep running on other nodes.
    may_never_start: bool,
    /// Whether the contents of a secret or config are lost, so that existing tasks keep running but none can start.
    lacks_files: bool,
    /// Whether the restart policy allows the slot to finish.
    may_finish: bool,
    /// Whether an old task keeps running next to a new task, or while the new task is prepared.
    overlaps: bool,
}

/// The states that a slot may be in. By default it runs one task of one revision on its node. Each [`Exception`] is
/// the reason why another state is allowed.
#[derive(Clone, Copy, Debug)]
struct Allowed {
    at: Option<NodeId>,
    /// The revision that the slot should run, or the reason why it may run any revision.
    revision: Result<u64, Exception>,
    /// Why the slot may have no task.
    empty: Option<Exception>,
    /// Why the task on the assigned node may have another revision.
    outdated: Option<Exception>,
    /// Why tasks of other revisions may run on other nodes.
    outdated_elsewhere: Option<Exception>,
    /// Why tasks of any revision may run on other nodes.
    elsewhere: Option<Exception>,
}

/// The slots and services that wait for room.
struct Waits {
    /// The nodes that the tasks of unassigned slots fill.
    crowded: BTreeSet<NodeId>,
    /// The slots that are assigned to such a node and do not run there.
    without_room: BTreeSet<SlotKey>,
    /// The services whose rollout cannot continue.
    rollouts: BTreeSet<ServiceId>,
}

impl Waits {
    fn new(world: &World, core: &Cluster, wanted: &BTreeMap<SlotKey, Wanted>) -> Self {
        let crowded = crowded(&world.nodes, core);

        let mut without_room = BTreeSet::new();
        for (key, slot) in wanted {
            let Some(at) = slot.at.filter(|at| crowded.contains(at)) else { continue };
            let mut orders = world.nodes.iter().filter(|node| node.id == at).flat_map(|node| node.containers.running());
            if !orders.any(|order| (order.service, order.slot) == *key) {
                without_room.insert(*key);
            }
        }

        let rollouts = without_room.iter().map(|(id, _)| *id).filter(|id| is_bounded(core, *id)).collect();
        Self { crowded, without_room, rollouts }
    }

    /// Returns `true` if earlier slots without room use up the parallelism. Outdated tasks are replaced in order, even
    /// without a rollout.
    fn is_queued(&self, core: &Cluster, (id, number): SlotKey) -> bool {
        let ahead = self.without_room.range((id, 0)..(id, number)).count();
        let goal = core.intent().service(&id).map(|service| Goal::of(service, core.intent().outcome(service)));
        goal.is_some_and(|goal| (1..=ahead).contains(&(goal.config.parallelism as usize)))
    }
}

/// Returns the states that a slot may be in, with the reason for each.
fn allowed(world: &World, core: &Cluster, waits: &Waits, key: SlotKey, slot: &Wanted) -> Allowed {
    let (id, _) = key;
    let goes_on = || !slot.is_flawed && has_current_task(world, key, slot);
    let is_finished = slot.may_finish && !goes_on() && world.watch.may_be_over(key, slot.revision.ok());
    let is_crowded = slot.at.is_some_and(|at| waits.crowded.contains(&at));
    let is_queued = waits.is_queued(core, key);

    let may_have_failed = slot.is_flawed || is_finished;
    let stuck_node = slot.at.and_then(|at| {
        first([
            (Exception::ReplicasTrapped, start_failures::is_trapped(world, core, &id, at)),
            (Exception::ReplicasPassedOver, may_have_failed && is_passed_over(core, &id, &at)),
        ])
    });

    // Until a rollout reaches a slot, the slot starts the previous revision.
    let has_failing_base = is_queued && (has_flawed_base(core, &id) || has_finished_base(world, core, key));
    let cannot_start = stuck_node.or(first([(Exception::ReplicasQueued, has_failing_base)]));
    let any_revision = stuck_node.or(first([(Exception::ReplicasHeldUp, waits.rollouts.contains(&id))]));

    Allowed {
        at: slot.at,
        revision: any_revision.map_or(slot.revision, Err),
        empty: cannot_start.or(first([
            (Exception::ReplicasFlawed, slot.is_flawed),
            (Exception::ReplicasFinished, is_finished),
            (Exception::NodeIsFull, is_crowded),
        ])),
        outdated: first([
            (Exception::ReplicasQueued, is_queued),
            (Exception::ReplicasFinished, is_finished && slot.overlaps),
        ]),
        // An old task stops only after its successor has run long enough on the assigned node, which may never happen.
        outdated_elsewhere: cannot_start.or(first([(Exception::ReplicasFlawed, slot.may_never_start)])),
        elsewhere: first([
            (Exception::ReplicasLostFiles, slot.lacks_files),
            (Exception::ReplicasFinished, is_finished),
            (Exception::NodeIsFull, is_crowded),
        ]),
    }
}

/// Returns the first reason whose condition holds.
fn first<const N: usize>(reasons: [(Exception, bool); N]) -> Option<Exception> {
    reasons.into_iter().find(|(_, holds)| *holds).map(|(reason, _)| reason)
}

/// Returns `true` if there is a reason, and records that it was used.
fn excuses(reason: Option<Exception>) -> bool {
    reason.inspect(|reason| reason.record()).is_some()
}

impl Allowed {
    /// Returns the reason why a task may run on `node` although its slot is assigned to `at`.
    fn reason_to_stay(&self, core: &Cluster, node: NodeId, order: &TaskOrder, at: NodeId) -> Option<Exception> {
        let is_old = self.revision != Ok(order.revision);
        let of_slot = if is_old { self.outdated_elsewhere.or(self.elsewhere) } else { self.elsewhere };
        of_slot.or_else(|| {
            first([
                (Exception::ReplicasOldVolumes, stays_with_volumes(core, node, order, at)),
                (Exception::ExcludedByUpdate, awaits_move(core, node, order)),
            ])
        })
    }

    /// Returns `true` if a task on the assigned node may have this revision.
    fn accepts_revision(&self, revision: u64) -> bool {
        self.revision == Ok(revision) || excuses(self.revision.err().or(self.outdated))
    }

    /// Returns `true` if the slot may have this many tasks.
    fn accepts_count(&self, count: u32) -> bool {
        match (self.at, self.revision, count) {
            (_, _, 1) | (None, _, 0) => true,
            (Some(_), Ok(_), 0) => excuses(self.empty),
            // The old task may run next to a failing start-first task. Empty slots are limited for the whole service.
            (Some(_), Err(reason), 0 | 2) => excuses(Some(reason)),
            _ => false,
        }
    }
}

/// Compares the running containers with the specs and the plan of the first live node.
pub(crate) fn check(world: &mut World) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Err("no node is up".to_owned()) };
    let wanted = wanted(core);
    let waits = Waits::new(world, core, &wanted);
    let slots: BTreeMap<SlotKey, Allowed> =
        wanted.iter().map(|(key, slot)| (*key, allowed(world, core, &waits, *key, slot))).collect();
    let counts = count_tasks(world, core, &slots)?;

    let mut empty: BTreeMap<ServiceId, usize> = BTreeMap::new();
    for (key @ (service, number), slot) in &slots {
        let count = counts.get(key).copied().unwrap_or(0);
        Assertion::Replicas.reach_if(slot.at.is_some() && slot.revision.is_ok() && slot.empty.is_none());
        if !slot.accepts_count(count) {
            return Err(format!("{count} tasks run in slot {number} of service {service}"));
        }
        if slot.at.is_some()
            && count == 0
            && !excuses(slot.empty)
            && !Exception::ReplicasLeftBase.when(has_left_base_earlier(core, *key))
        {
            *empty.entry(*service).or_default() += 1;
        }
    }

    for service in core.intent().services() {
        let empty = empty.get(&service.id).copied().unwrap_or(0);
        if empty > empty_max(core, service) {
            return Err(format!("{empty} slots of {} are empty while its rollout is paused", service.spec.name));
        }
    }
    Ok(())
}

/// Checks the node and the revision of each running task, and returns the number of tasks in each slot.
fn count_tasks(
    world: &World,
    core: &Cluster,
    slots: &BTreeMap<SlotKey, Allowed>,
) -> Result<BTreeMap<SlotKey, u32>, String> {
    let mut counts = BTreeMap::new();
    for (index, node) in world.nodes.iter().enumerate() {
        for order in node.containers.running() {
            let key = (order.service, order.slot);
            let task =
                || format!("node {index} runs {}.{} revision {}", order.service_name, order.slot, order.revision);
            if Exception::ExcludedByUpdate.when(is_global_without_nodes(core, &order.service)) {
                continue;
            }
            if !slots.contains_key(&key) && is_outdated_on_paused_node(core, node.id, order) {
                continue;
            }
            let Some(slot) = slots.get(&key) else { return Err(format!("{}, which nobody wants", task())) };

            let count = counts.entry(key).or_insert(0);
            match slot.at {
                None => *count += 1,
                Some(at) if at == node.id && slot.accepts_revision(order.revision) => *count += 1,
                // Several former nodes may each keep a task. Together they count as one, so the slot is not empty.
                Some(at) if at != node.id && excuses(slot.reason_to_stay(core, node.id, order, at)) => {
                    *count = (*count).max(1);
                }
                Some(_) => {
                    let found = reported_tasks(core, slot.at, order);
                    return Err(format!("{}, which nobody wants there; the assigned node reports {found}", task()));
                }
            }
        }
    }
    Ok(counts)
}

/// Returns `true` for the task of a global service that must keep running, because its node starts no successor.
fn is_outdated_on_paused_node(core: &Cluster, node: NodeId, order: &TaskOrder) -> bool {
    let is_outdated = |service: &Service| service.spec.mode == Mode::Global && service.revision != order.revision;
    is_paused(core, node) && core.intent().service(&order.service).is_some_and(is_outdated)
}

fn is_paused(core: &Cluster, node: NodeId) -> bool {
    core.intent().nodes().get(&node).is_some_and(|node| node.spec.availability == Availability::Pause)
}

/// Returns `true` if a global service has been updated, and no node can run it.
fn is_global_without_nodes(core: &Cluster, id: &ServiceId) -> bool {
    let is_updated = |service: &Service| service.spec.mode == Mode::Global && service.version > 1;
    core.intent().service(id).is_some_and(is_updated) && core.plan().assignments.slots(id).next().is_none()
}

/// Returns `true` if a slot may have run a revision between the base and the target. It then starts the target,
/// whatever the parallelism.
fn has_left_base_earlier(core: &Cluster, (id, slot): SlotKey) -> bool {
    let Some(service) = core.intent().service(&id) else { return false };
    let since_base = service.history.iter().take_while(|kept| Some(*kept) != service.base());
    since_base.count() > 0 && core.intent().has_left_base(service, slot)
}

/// Returns `true` if a slot's assigned node has a container of the wanted revision, so the slot has not finished.
fn has_current_task(world: &World, key: SlotKey, slot: &Wanted) -> bool {
    let assigned = world.nodes.iter().filter(|node| Some(node.id) == slot.at);
    let mut orders = assigned.flat_map(|node| node.containers.iter()).map(|container| &container.order);
    orders.any(|order| (order.service, order.slot) == key && Ok(order.revision) == slot.revision)
}

/// Returns the nodes that the tasks of unassigned slots fill.
pub(super) fn crowded(nodes: &[Node], core: &Cluster) -> BTreeSet<NodeId> {
    let crowded = nodes.iter().filter(|node| {
        let tasks = node.containers.running().map(|order| (order.id, order.service, order.slot));
        room::is_full(node, core, &core.plan().assignments, tasks)
    });
    crowded.map(|node| node.id).collect()
}

/// Returns the node with the volumes of an unfinished update's previous revision, if the slot is assigned elsewhere.
pub(super) fn base_volumes_elsewhere(core: &Cluster, id: &ServiceId, slot: u32, at: NodeId) -> Option<NodeId> {
    let service = core.intent().service(id).filter(|service| !service.spec.mode.is_global())?;
    let base =
        service.base().filter(|_| matches!(core.intent().verdict(service), Verdict::Progressing | Verdict::Paused))?;
    let mut holders =
        base.spec.task.container.volumes_of_slot(slot).filter_map(|name| core.intent().volumes().get(&name));
    holders.find(|holder| **holder != at).copied()
}

/// Returns `true` if an outdated task of an unfinished update runs on the node with the previous revision's volumes,
/// which is not drained. Moving the task would update its slot.
fn stays_with_volumes(core: &Cluster, node: NodeId, order: &TaskOrder, at: NodeId) -> bool {
    let is_drained = core.intent().nodes().get(&node).is_some_and(|node| node.spec.availability == Availability::Drain);
    let is_outdated = core.intent().service(&order.service).is_some_and(|service| service.revision != order.revision);
    is_outdated && !is_drained && base_volumes_elsewhere(core, &order.service, order.slot, at) == Some(node)
}

/// Returns `true` if an outdated task runs on a node that cannot take the target of an unfinished rollout. The
/// rollouts checker reports a rollout that should have finished.
fn awaits_move(core: &Cluster, node: NodeId, order: &TaskOrder) -> bool {
    let Some(service) = core.intent().service(&order.service) else { return false };
    let verdict = core.intent().verdict(service);
    (verdict.is_open() || verdict.is_paused())
        && order.revision != service.revision
        && (is_paused(core, node)
            || core.plan().inputs().nodes.iter().any(|it| it.id == node && !it.suits(&service.spec)))
}

/// Returns `true` if a node does not update its tasks of a service, because it cannot start the new revision.
fn is_passed_over(core: &Cluster, id: &ServiceId, node: &NodeId) -> bool {
    core.intent().service(id).is_some_and(|service| {
        rollout::passes_over(service, &Goal::of(service, core.intent().outcome(service)), core.state(), node)
    })
}

/// Returns `true` if a service is in an unfinished update from a flawed revision.
fn has_flawed_base(core: &Cluster, id: &ServiceId) -> bool {
    let base = core.intent().service(id).and_then(|service| Goal::of(service, core.intent().outcome(service)).base);
    base.is_some_and(|base| workload::is_flawed(core, base.task))
}

/// Returns `true` if a slot has completed or used all attempts in the previous revision of an unfinished update.
fn has_finished_base(world: &World, core: &Cluster, slot: SlotKey) -> bool {
    let service = core.intent().service(&slot.0);
    let Some(base) = service.and_then(|service| Goal::of(service, core.intent().outcome(service)).base) else {
        return false;
    };

    let key = (slot.0, slot.1, base.revision);
    let mut attempts = core.reports().iter().filter_map(|(_, report)| report.attempts.get(&key));
    attempts.any(|attempts| attempts.is_over()) && world.watch.may_be_over(slot, Some(base.revision))
}

/// Returns `true` if a service has an open rollout that moves a limited number of slots at once.
fn is_bounded(core: &Cluster, id: ServiceId) -> bool {
    core.intent().service(&id).is_some_and(|service| {
        let goal = Goal::of(service, core.intent().outcome(service));
        goal.direction().is_some() && goal.config.parallelism > 0
    })
}

/// Describes the tasks that the assigned node reports in a slot, for an error message.
fn reported_tasks(core: &Cluster, at: Option<NodeId>, order: &TaskOrder) -> String {
    let tasks = at.and_then(|at| core.reports().of(&at)).map(|report| report.tasks.values());
    let ours = tasks.into_iter().flatten().filter(|task| (task.service, task.slot) == (order.service, order.slot));
    let shown: Vec<_> = ours.map(|task| (task.revision, task.state, task.stable)).collect();
    format!("{shown:?}")
}

/// Returns `true` if a task may keep running on its old node, because the assigned node's revision may never start.
pub(super) fn may_stay_behind(core: &Cluster, node: NodeId, order: &TaskOrder) -> bool {
    let Some(slot) = wanted(core).remove(&(order.service, order.slot)) else { return false };
    let Some(at) = slot.at.filter(|at| *at != node) else { return false };

    excuses(first([
        (Exception::ReplicasLostFiles, slot.lacks_files),
        (Exception::ReplicasFlawed, slot.may_never_start && slot.revision != Ok(order.revision)),
        (Exception::ReplicasOldVolumes, stays_with_volumes(core, node, order, at)),
        (Exception::ExcludedByUpdate, awaits_move(core, node, order)),
    ]))
}

/// Returns how many slots may be empty in a paused rollout: those in progress plus those allowed to fail.
fn empty_max(core: &Cluster, service: &Service) -> usize {
    let back = core.intent().verdict(service) == Verdict::RollbackPaused;
    let backward = service.rollout.is_some_and(|rollout| rollout.backward);
    let there = if backward { &service.spec.rollback } else { &service.spec.update };
    let configs = if back { vec![there, &service.spec.rollback] } else { vec![there] };

    let slots = core.plan().assignments.slots(&service.id).count() as u64;
    let most = configs.iter().map(|config| match config.parallelism {
        0 => slots,
        parallelism => u64::from(parallelism) + slots * u64::from(config.failure_ratio_max_ppm) / 1_000_000,
    });
    most.sum::<u64>() as usize
}

fn wanted(core: &Cluster) -> BTreeMap<SlotKey, Wanted> {
    let assignments = &core.plan().assignments;
    let mut wanted = BTreeMap::new();
    let cut_off = !core.membership().has_majority();

    for service in
        core.intent().services().filter(|service| !Exception::NoMajority.when(cut_off && service.spec.is_fenced()))
    {
        let verdict = core.intent().verdict(service);
        let paused = matches!(verdict, Verdict::Paused | Verdict::RollbackPaused);
        let revision = service.revision;
        let task = &service.spec.task;
        // With start-first, the old task keeps running next to a new task that never runs long enough.
        let goal = Goal::of(service, core.intent().outcome(service));
        let beside = workload::is_flawed(core, task) && goal.config.order == UpdateOrder::StartFirst;
        // In a paused rollout a slot may run an earlier revision, which may be flawed too.
        let was_flawed = service.history.iter().any(|kept| workload::is_flawed(core, &kept.spec.task));

        let lacks_files = workload::objects::lacks_files(core, task);
        let any_revision = first([
            (Exception::ReplicasPaused, paused),
            (Exception::ReplicasFlawed, beside),
            (Exception::ReplicasLostFiles, lacks_files),
        ]);
        let slot = Wanted {
            at: None,
            revision: any_revision.map_or(Ok(revision), Err),
            is_flawed: if paused { was_flawed } else { workload::is_flawed(core, task) },
            may_never_start: workload::is_flawed(core, task) || (paused && was_flawed),
            lacks_files,
            may_finish: task.restart.condition != RestartCondition::Any
                || task.restart.attempts_max.is_some()
                || paused,
            overlaps: goal.config.order == UpdateOrder::StartFirst || !task.container.files.is_empty(),
        };

        match service.spec.mode {
            Mode::Replicated => {
                for number in 1..=service.spec.replicas {
                    let at = assignments.get(&(service.id, number)).copied();
                    wanted.insert((service.id, number), Wanted { at, ..slot });
                }
            }
            Mode::Global | Mode::ReplicatedJob { .. } | Mode::GlobalJob => wanted.extend(
                assignments
                    .slots(&service.id)
                    .map(|(number, at)| ((service.id, number), Wanted { at: Some(at), ..slot })),
            ),
        }
    }

    wanted
}
