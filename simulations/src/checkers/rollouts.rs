//! Promise 4: every rollout ends unless only blocked replicas are left, all nodes agree on its outcome, and it
//! respects its parallelism.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use shoal_cluster::id::RolloutDirection;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::update::{UpdateConfig, UpdateOrder};
use shoal_cluster::plan::rollout::{self, Goal, Step, Tally};
use shoal_cluster::reports::start_failures::Cause;
use shoal_cluster::{Cluster, NodeId, ServiceId, TaskOrder};

use super::assertions::Assertion;
use super::exceptions::Exception;
use super::outcomes;
use super::trials::{CLOCK_PERCENT, Trial};
use crate::containers::{Container, Phase};
use crate::node::Node;
use crate::world::World;

/// How many slots and tasks the error message lists for a stuck rollout.
const SHOWN_MAX: usize = 20;

/// Checks that every rollout has come as far as it can, with the same outcome on all nodes.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let Some((first, core)) = world.up().next() else { return Err("no node is up".to_owned()) };
    for (index, other) in world.up() {
        for service in core.intent().services() {
            let outcomes = [core, other].map(|core| core.intent().outcome(service));
            Assertion::RolloutsVerdicts.reach_if(index != first && service.rollout.is_some());
            if outcomes[0] != outcomes[1] {
                let name = &service.spec.name;
                return Err(format!(
                    "nodes {first} and {index} have the outcomes {outcomes:?} for the rollout of {name}"
                ));
            }
        }
    }

    for service in core.intent().services().filter(|service| !service.spec.mode.is_job()) {
        let Some(awaited) = awaited(world, core, service) else { continue };

        // Without a majority, no task of a fenced service may start.
        if Exception::NoMajority.when(service.spec.is_fenced() && !core.membership().has_majority())
            || Exception::RolloutsNoManager.when(lacks_only_a_manager(world, core, service))
            || waits_for_room(world, core, service)
        {
            continue;
        }
        return Err(format!("the rollout of {} waits for {awaited}: {}", service.spec.name, state(core, service)));
    }
    Ok(())
}

/// What must still happen to a rollout in a healed world.
#[derive(Clone, Copy, Debug)]
enum Awaited {
    /// This slot has a node that can start the target, but has neither passed nor failed.
    Slot(u32),
    /// No slot is left, but the rollout is open.
    End,
    /// A replica runs the target and only blocked slots are left, but the version does not count as working.
    Proof,
}

impl fmt::Display for Awaited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Slot(slot) => write!(f, "slot {slot}"),
            Self::End => f.write_str("its verdict"),
            Self::Proof => f.write_str("the verdict that its version has worked"),
        }
    }
}

/// Returns `None` if a rollout has ended or has only blocked slots left, and its version has worked if it runs.
fn awaited(world: &World, core: &Cluster, service: &Service) -> Option<Awaited> {
    let outcome = core.intent().outcome(service);
    if outcome.is_final() || outcome.verdict.is_paused() {
        return None;
    }

    let assigned = core.plan().assignments.slots(&service.id);
    let unblocked: BTreeMap<u32, NodeId> =
        assigned.filter(|(_, node)| !is_faulty_host(world, core, service, *node)).collect();

    if outcome.verdict.is_open() {
        let trials = outcomes::trials(world, service, outcome.verdict);
        if let Some(slot) = unblocked.keys().find(|slot| trials.get(slot).is_none_or(|trial| *trial == Trial::Open)) {
            return Some(Awaited::Slot(*slot));
        }

        // A global service needs one slot, and leaves out the others if they are blocked.
        let wanted = if service.spec.mode.is_global() { 1 } else { service.spec.replicas as usize };
        if unblocked.len() >= wanted {
            return Some(Awaited::End);
        }
        Assertion::RolloutsBlocked.reach();
    }

    let runs_target = |node: &Node| {
        let mut ours = node.containers.running().filter(|order| order.service == service.id);
        ours.any(|order| order.revision == service.revision && unblocked.get(&order.slot) == Some(&node.id))
    };
    (!outcome.has_worked && world.nodes.iter().any(runs_target)).then_some(Awaited::Proof)
}

/// Returns `true` if the target has failed to start on a node, and the node blames its host.
fn is_faulty_host(world: &World, core: &Cluster, service: &Service, node: NodeId) -> bool {
    let failure =
        core.reports().of(&node).and_then(|report| report.start_failures.get(&(service.id, service.revision)));
    failure.is_some_and(|failure| failure.cause == Cause::Host)
        && world.watch.trials.has_refused(service.id, service.revision, node)
}

/// Returns `true` if the reports decide a rollout, but no manager is up to write the verdict.
fn lacks_only_a_manager(world: &World, core: &Cluster, service: &Service) -> bool {
    !has_manager(world, core) && rollout::ruling(service, core.state()).is_some()
}

/// Describes the progress of a rollout, for an error message.
fn state(core: &Cluster, service: &Service) -> String {
    let outcome = core.intent().outcome(service);
    let goal = Goal::of(service, outcome);
    let tally = Tally::of(service, &goal, core.state());
    let watermark = rollout::watermark(service, &goal, core.state());
    let tasks = core.reports().iter().flat_map(|(_, report)| report.tasks.values());
    let tasks = tasks.filter(|task| task.service == service.id && !task.state.is_final());
    let tasks: Vec<_> = tasks.map(|task| (task.slot, task.revision == goal.target.revision, task.state)).collect();

    let steps = abbreviate(tally.steps.iter().filter(|(_, step)| **step != Step::Passed));
    let tasks = abbreviate(&tasks);
    format!("{outcome:?}, watermark {watermark:?}, not passed {steps}, {:?}, tasks {tasks}", goal.config)
}

/// Formats the first [`SHOWN_MAX`] items and the number of remaining items.
fn abbreviate<T: std::fmt::Debug>(all: impl IntoIterator<Item = T>) -> String {
    let mut all = all.into_iter();
    let shown: Vec<T> = all.by_ref().take(SHOWN_MAX).collect();
    format!("{shown:?} and {} more", all.count())
}

/// Returns `true` if a slot of the service may be waiting for room that a task of an unassigned slot occupies. A node
/// stops such a task if it is an outdated task of the same service.
fn waits_for_room(world: &World, core: &Cluster, service: &Service) -> bool {
    let assignments = &core.plan().assignments;
    let nodes: BTreeSet<NodeId> = assignments.slots(&service.id).map(|(_, node)| node).collect();
    let target = Goal::of(service, core.intent().outcome(service)).target.revision;

    let crowded = |node: &&Node| {
        let makes_way = |order: &TaskOrder| order.service == service.id && order.revision != target;
        let unassigned = |order: &TaskOrder| assignments.get(&(order.service, order.slot)).is_none();
        node.containers.running().any(|order| unassigned(order) && !makes_way(order))
    };
    let full = super::replicas::crowded(&world.nodes, core);
    world.nodes.iter().filter(crowded).any(|node| nodes.contains(&node.id) && full.contains(&node.id))
}

/// The slots that one direction of a rollout has moved.
#[derive(Clone, Debug, Default)]
struct Moved {
    target: u64,
    /// When the first slot moved.
    since_us: u64,
    /// The highest parallelism that any node applied. Nodes may know different versions of the spec.
    most: usize,
    /// The lowest monitor time and the lowest delay that any node applied.
    monitor_us: u64,
    delay_us: u64,
    /// The slots in progress. Each maps to the slots that its node saw as assigned when the slot started moving.
    under_way: BTreeMap<u32, BTreeSet<u32>>,
}

/// The history of all rollouts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Moves {
    directions: BTreeMap<(ServiceId, RolloutDirection), Moved>,
    /// The tasks that have exited, by service, revision and slot.
    ends: BTreeMap<(ServiceId, u64, u32), Vec<End>>,
}

/// How a task exited.
#[derive(Clone, Copy, Debug)]
struct End {
    at_us: u64,
    ran_us: Option<u64>,
    by_itself: bool,
}

impl Moves {
    /// Records that a node starts a task. If that moves the slot to a new revision, checks the parallelism.
    pub(super) fn starts(&mut self, at_us: u64, nodes: &[Node], node: usize, order: &TaskOrder) -> Result<(), String> {
        let slot = (order.service, order.slot);
        let Some((service, goal)) = goal_at(nodes, node, order) else { return Ok(()) };
        let predecessor = |container: &Container| {
            container.phase == Phase::Running && (container.order.service, container.order.slot) == slot
        };

        // A node that loses the slot in the same turn stops the new task again before it runs.
        let is_here = nodes[node]
            .core()
            .is_some_and(|core| core.assignments_behind(&order.id).get(&slot) == Some(&nodes[node].id));
        if is_here && order.revision == goal.target.revision && nodes[node].containers.iter().any(predecessor) {
            return self.moved(at_us, nodes, node, service, &goal, order);
        }
        Ok(())
    }

    /// Records that a node stops a task. If that moves the slot to a new revision, checks the parallelism and, for
    /// start-first, that the successor runs.
    pub(super) fn stops(&mut self, at_us: u64, nodes: &[Node], node: usize, order: &TaskOrder) -> Result<(), String> {
        let Some((service, goal)) = goal_at(nodes, node, order) else { return Ok(()) };
        let Some(core) = nodes[node].core() else { return Ok(()) };
        let block = core.plan().blocks.get(&nodes[node].id);
        let at_home = block.is_some_and(|block| order.addresses.iter().all(|address| block.contains(address)));
        let here = core.assignments_behind(&order.id).get(&(order.service, order.slot)) == Some(&nodes[node].id);
        let is_away = |name| core.intent().volumes().get(name).is_some_and(|holder| *holder != nodes[node].id);
        let has_lost_volume = !service.spec.mode.is_global() && order.spec.container.volumes().any(is_away);
        if !here || !at_home || has_lost_volume || order.revision == goal.target.revision {
            return Ok(());
        }

        let stays = |other: &Container| {
            let same = (other.order.service, other.order.slot) == (order.service, order.slot);
            same && other.order.id != order.id && other.phase == Phase::Running
        };
        // Stopping a stand-in whose original still runs on another node does not move the slot.
        let mut all = nodes.iter().flat_map(|node| node.containers.iter());
        if all.any(|other| stays(other) && other.order.revision != goal.target.revision) {
            return Ok(());
        }

        if goal.config.order == UpdateOrder::StartFirst {
            let monitor_us = goal.config.monitor_ms * 10 * CLOCK_PERCENT;
            let proven = self.has_run(at_us, nodes, (service.id, goal.target.revision), monitor_us);
            let is_taken_over = proven && nodes[node].containers.iter().any(stays);
            let over = self.ended_by_itself((order.service, order.slot), Some(goal.target.revision));
            Assertion::RolloutsStartFirst.reach_if(!over);
            if !over && !is_taken_over {
                return Err(format!("stops slot {} of {} before its successor runs", order.slot, order.service_name));
            }
        }

        // A slot can hold two tasks after a start-first rollout was replaced by another rollout. Stopping one
        // of them does not move the slot.
        if nodes[node].containers.iter().any(stays) {
            return Ok(());
        }
        self.moved(at_us, nodes, node, service, &goal, order)
    }

    /// Records that a container has exited, how long it ran, and whether it exited by itself.
    pub(super) fn ended(&mut self, at_us: u64, order: &TaskOrder, ran_us: Option<u64>, by_itself: bool) {
        let ends = self.ends.entry((order.service, order.revision, order.slot)).or_default();
        ends.push(End { at_us, ran_us, by_itself });
    }

    /// Returns `true` if any task of the revision has run for `time_us`. After that, a rollout no longer waits for the
    /// monitor time of each task.
    fn has_run(&self, at_us: u64, nodes: &[Node], (service, revision): (ServiceId, u64), time_us: u64) -> bool {
        let ends = self.ends.range((service, revision, 0)..=(service, revision, u32::MAX)).flat_map(|(_, ends)| ends);
        let containers = nodes.iter().flat_map(|node| node.containers.iter());
        let ours = containers.filter(|there| (there.order.service, there.order.revision) == (service, revision));
        let mut times = ends.map(|end| end.ran_us).chain(ours.map(|there| there.ran_us(at_us)));
        times.any(|ran_us| ran_us >= Some(time_us))
    }

    /// Returns `true` if a task in the slot has exited by itself. A `revision` of `None` matches any revision.
    pub(super) fn ended_by_itself(&self, (service, slot): (ServiceId, u32), revision: Option<u64>) -> bool {
        let of_service = self.ends.range((service, 0, 0)..=(service, u64::MAX, u32::MAX));
        let same = |known: u64| revision.is_none_or(|revision| revision == known);
        let mut ends =
            of_service.filter(|((_, known, there), _)| *there == slot && same(*known)).flat_map(|(_, ends)| ends);
        ends.any(|end| end.by_itself)
    }

    fn moved(
        &mut self,
        at_us: u64,
        nodes: &[Node],
        node: usize,
        service: &Service,
        goal: &Goal<'_>,
        order: &TaskOrder,
    ) -> Result<(), String> {
        let slot = order.slot;
        let Some(direction) = goal.direction() else { return Ok(()) };
        let parallelism = match goal.config.parallelism {
            0 => usize::MAX,
            parallelism => parallelism as usize,
        };
        let monitor_us = goal.config.monitor_ms * 10 * CLOCK_PERCENT;
        let delay_us = goal.config.delay_ms * 10 * CLOCK_PERCENT;

        let first = || Moved { since_us: at_us, monitor_us, delay_us, ..Moved::default() };
        let moved = self.directions.entry((service.id, direction)).or_insert_with(first);
        moved.target = goal.target.revision;
        moved.most = moved.most.max(parallelism);
        moved.monitor_us = moved.monitor_us.min(monitor_us);
        moved.delay_us = moved.delay_us.min(delay_us);

        let Moved { target, since_us, delay_us, .. } = *moved;
        let whole_us = moved.monitor_us + delay_us;
        let proven = self.has_run(at_us, nodes, (service.id, target), whole_us);
        let watch_us = if proven { delay_us } else { whole_us };
        let ends = &self.ends;
        let moved = self.directions.entry((service.id, direction)).or_default();
        let arrived = |slot: u32| {
            // Tasks that ran before this direction of the rollout began do not show that the slot has arrived.
            let mut ends = ends.get(&(service.id, target, slot)).into_iter().flatten();
            if ends.clone().any(|end| end.by_itself) {
                return true;
            }
            let ran = |end: &End| end.at_us >= since_us && end.ran_us >= Some(watch_us);
            let here = |container: &&Container| {
                let order = &container.order;
                (order.service, order.revision, order.slot) == (service.id, target, slot)
            };
            let containers = nodes.iter().flat_map(|node| node.containers.iter()).filter(here);
            ends.any(ran) || containers.map(|container| container.ran_us(at_us)).any(|ran_us| ran_us >= Some(watch_us))
        };
        moved.under_way.retain(|slot, _| !arrived(*slot));

        let Some(core) = nodes[node].core() else { return Ok(()) };
        // A slot that was allowed to start moving may continue, whatever has started since.
        if arrived(slot) || moved.under_way.contains_key(&slot) {
            return Ok(());
        }
        // The slots of a node that cannot start the target are out of the rollout, like unassigned slots.
        let assigned = core.assignments_behind(&order.id).slots(&service.id);
        let awaited = assigned.filter(|(_, node)| !rollout::passes_over(service, goal, core.state(), node));
        let known: BTreeSet<u32> = awaited.map(|(slot, _)| slot).collect();
        moved.under_way.insert(slot, known);

        // For each moving slot, count the moving slots up to it that its node knew about when it started.
        let upto = |last: u32, known: &BTreeSet<u32>| {
            let before = moved.under_way.range(..=last);
            before.filter(|(other, _)| **other == last || known.contains(other)).count()
        };
        let held_up = moved.under_way.range(slot..).filter(|(last, known)| **last == slot || known.contains(&slot));
        let count = held_up.map(|(last, known)| upto(*last, known)).max().unwrap_or_default();
        Assertion::RolloutsParallelism.reach_if(moved.most < usize::MAX);
        if count > moved.most {
            let name = &service.spec.name;
            return Err(format!(
                "moves slot {slot} of {name}: {count} slots are in progress, but the limit is {}",
                moved.most
            ));
        }
        Ok(())
    }
}

/// Returns the service of a task and the service's goal, as the node knows them.
fn goal_at<'a>(nodes: &'a [Node], node: usize, order: &TaskOrder) -> Option<(&'a Service, Goal<'a>)> {
    let core = nodes[node].core()?;
    let service = core.intent().service(&order.service).filter(|service| service.spec.has_slot(order.slot))?;
    Some((service, Goal::of(service, core.intent().outcome(service))))
}

/// Returns `true` if a node may start `order` next to a running task, because the service is start-first. The node may
/// have begun a rollback in the same turn, so the order of either direction is accepted.
pub(super) fn may_overlap(node: &Node, predecessor: &Container, order: &TaskOrder) -> bool {
    let service = goal_at(std::slice::from_ref(node), 0, order).map(|(service, _)| service);
    let starts_first = |config: &UpdateConfig| config.order == UpdateOrder::StartFirst;
    let first =
        service.is_some_and(|service| [&service.spec.update, &service.spec.rollback].into_iter().any(starts_first));
    first && predecessor.phase == Phase::Running && predecessor.order.revision != order.revision
}

/// Returns `true` if a manager is up.
pub(super) fn has_manager(world: &World, core: &Cluster) -> bool {
    let is_manager = |(index, node): (usize, &Node)| {
        node.is_up() && core.intent().role_log().manages(node.id, index < world.options.managers())
    };
    world.nodes.iter().enumerate().any(is_manager)
}
