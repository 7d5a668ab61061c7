//! Predicts the placement after nodes fail, join or are drained, without changing the cluster.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::placement::{Amounts, Assignments, Binding, Inputs, Location, NodeInput, Phase, Placement, Why};
use crate::hash;
use crate::id::{NodeId, ServiceId};
use crate::limits::NODES_MAX;
use crate::mutation::{self, Mutation};
use crate::reports::stability::Stability;

/// The number of times that a forecast lets the moved slots start and places again. A second round of moves is needed
/// only if the first has freed room for it.
const ROUNDS_MAX: usize = 8;

/// A hypothetical change to the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Fail(NodeId),
    Drain(NodeId),
    /// New nodes join, each with the median capacity of the nodes that are up.
    Join {
        count: u32,
        /// The labels of each new node.
        labels: BTreeMap<String, String>,
    },
}

/// The placement before and after some changes.
#[derive(Clone, Debug)]
pub struct Forecast {
    pub before: Placement,
    pub after: Placement,
    /// The placements that lead to `after`, in order. The first one that contains a move explains it.
    earlier: Vec<(Assignments, Placement)>,
    /// The number of nodes that fail or are drained.
    losses: usize,
    has_joins: bool,
    has_rival_moves: bool,
}

/// A slot that would move to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The service and the number of the slot.
    pub slot: (ServiceId, u32),
    /// The current node, or `None` if the slot is pending.
    pub from: Option<NodeId>,
    /// The new node, or `None` if the slot would be pending.
    pub to: Option<NodeId>,
}

impl Forecast {
    /// Computes the forecast for these changes, applied in order.
    pub fn of(inputs: Inputs, changes: &[Change]) -> Self {
        let mut changed = Inputs { moves_at_once: true, ..inputs.clone() };
        for change in changes {
            change.apply(&mut changed);
        }
        changed.sort();

        // A new node gets pending slots at once, but running slots only after it has become stable.
        let mut earlier = Vec::new();
        if changed.stability != inputs.stability {
            let stability = core::mem::replace(&mut changed.stability, inputs.stability.clone());
            let joined = settle(&mut changed, &mut earlier);
            earlier.push((joined.assignments(), joined));
            changed.stability = stability;
        }
        let has_rival_moves = changed.is_complete() && even_out(&mut changed);

        let after = settle(&mut changed, &mut earlier);
        let losses = changes.iter().filter(|change| !matches!(change, Change::Join { .. })).count();
        Self {
            before: Placement::of(inputs),
            after,
            earlier,
            losses,
            has_joins: changes.len() > losses,
            has_rival_moves,
        }
    }

    /// Returns the assignments that the cluster would pass through as the moved slots start, including the result.
    pub fn stages(&self) -> Vec<Assignments> {
        let mut stages: Vec<Assignments> = self.earlier.iter().map(|(assignments, _)| assignments.clone()).collect();
        stages.push(self.after.assignments());
        stages.dedup();
        stages
    }

    /// Explains the new location of a slot that would move. Returns `None` if the slot does not exist.
    pub fn why(&self, moved: &Move) -> Option<Why> {
        let first = self.earlier.iter().find(|(assignments, _)| assignments.get(&moved.slot) == moved.to.as_ref());
        first.map_or(&self.after, |(_, placement)| placement).why(&moved.slot.0, moved.slot.1)
    }

    /// Returns `true` if slots would have to [make room](Placement::makes_room) at some point.
    pub fn makes_room(&self) -> bool {
        self.after.makes_room() || self.earlier.iter().any(|(_, placement)| placement.makes_room())
    }

    /// Returns `true` if a settled node would even out a service while another node gets its share. The share then
    /// depends on which moves begin first.
    pub fn has_rival_moves(&self) -> bool {
        self.has_rival_moves
    }

    /// Returns `true` if a task would keep running although its slot is pending, because its node is overcommitted.
    /// The slots that move to such a node may have to wait.
    pub fn overcommits(&self) -> bool {
        let before = self.before.inputs();
        let after = self.after.assignments();
        let active: BTreeSet<NodeId> =
            self.after.inputs().nodes.iter().filter(|node| node.active).map(|node| node.id).collect();
        let replicas: BTreeMap<_, _> = before.services.iter().map(|service| (service.id, service.replicas)).collect();
        let is_pending = |slot: &(ServiceId, u32)| {
            after.get(slot).is_none() && replicas.get(&slot.0).is_some_and(|replicas| slot.1 <= *replicas)
        };

        let live = before.locations.iter().filter(|location| location.phase <= Phase::Starting);
        let mut tasks = live.map(|location| (&location.slot, &location.node)).chain(&before.pinned);
        tasks.any(|(slot, node)| active.contains(node) && is_pending(slot))
    }

    /// Returns `true` if the change is the loss of one active node, and a recovery would lead to exactly this result.
    /// A recovery does not cover rebalancing.
    pub fn is_fixed_by_recovery(&self) -> bool {
        let inputs = self.after.inputs();
        let active = |inputs: &Inputs| inputs.nodes.iter().filter(|node| node.active).count();
        active(inputs) < active(self.before.inputs())
            && self.losses == 1
            && !self.has_joins
            && inputs.stability.values().all(|stability| *stability == Stability::Settled)
            && !self.overcommits()
    }

    /// Returns `true` if the real result may depend on the order in which the moving slots start.
    ///
    /// That is the case if slots make room, or if a slot lacks room that the others could make after some have
    /// started. It is also the case if a pinned slot is one of several moving slots, because pinning it to its new
    /// node changes the target. Several nodes are lost one after another, with starts in between. After a join,
    /// finished slots take whichever places the other moves leave.
    pub fn is_approximate(&self) -> bool {
        if self.is_fixed_by_recovery() {
            return false;
        }

        let moves = self.moves();
        let becomes_pinned = |moved: &Move| self.after.inputs().pinned.contains_key(&moved.slot);
        let after = self.after.assignments();
        let starts_cause_moves = self.losses > 0 && self.earlier.iter().any(|(assignments, _)| *assignments != after);

        let finished = self.before.inputs().locations.iter().filter(|location| location.phase == Phase::Finished);
        let with_finished_slots: BTreeSet<ServiceId> = finished.map(|location| location.slot.0).collect();

        self.makes_room()
            || (self.has_joins && moves.iter().any(|moved| with_finished_slots.contains(&moved.slot.0)))
            || self.has_rival_moves
            || (self.overcommits() && !moves.is_empty())
            || starts_cause_moves
            || (self.after.lacks_room() && moves.iter().any(|moved| moved.to.is_some()))
            || (moves.len() > 1 && (self.losses > 1 || moves.iter().any(becomes_pinned)))
    }

    /// Returns every slot that would move, sorted by service and slot number.
    pub fn moves(&self) -> Vec<Move> {
        Move::between(&self.before.assignments(), &self.after.assignments())
    }
}

impl Move {
    /// Returns every slot whose node differs, sorted by service and slot number.
    pub fn between(before: &Assignments, after: &Assignments) -> Vec<Self> {
        let differences = |one: &Assignments, other: &Assignments| -> Vec<Self> {
            let slots = one.iter().filter(|(slot, node)| other.get(slot) != Some(node));
            slots
                .map(|(slot, _)| Self { slot, from: before.get(&slot).copied(), to: after.get(&slot).copied() })
                .collect()
        };

        // Compare in both directions to include the slots that are pending before or after.
        let mut moves = differences(before, after);
        moves.extend(differences(after, before));
        moves.sort_by_key(|moved| moved.slot);
        moves.dedup();
        moves
    }
}

/// Lets the settled nodes ask for the slots of the services that the other moves leave uneven.
///
/// Returns the value of [`Forecast::has_rival_moves`].
fn even_out(inputs: &mut Inputs) -> bool {
    let placement = Placement::of(inputs.clone());
    let receives =
        |kind| inputs.stability.iter().any(|(node, stability)| *stability == kind && placement.is_receiving(node));
    let has_rival_moves = receives(Stability::Settled) && receives(Stability::WantsShare);
    if receives(Stability::Settled) {
        begin_moves(inputs);
    }

    for (node, stability) in &mut inputs.stability {
        if *stability == Stability::Settled && placement.is_receiving(node) {
            *stability = Stability::Stable;
        }
    }
    has_rival_moves
}

/// Begins the first moves to the nodes that want their share. They start before the settled nodes can react.
fn begin_moves(inputs: &mut Inputs) {
    let assignments = Placement::of(Inputs { moves_at_once: false, ..inputs.clone() }).assignments();

    let mut successors = Vec::new();
    for tasks in inputs.locations.chunk_by(|one, other| one.slot == other.slot) {
        if let [Location { slot, node: from, phase: Phase::Running }] = *tasks
            && let Some(&node) = assignments.get(&slot).filter(|node| **node != from)
            && inputs.stability.get(&node) == Some(&Stability::WantsShare)
        {
            successors.push(Location { slot, node, phase: Phase::Starting });
        }
    }

    let locations = Arc::make_mut(&mut inputs.locations);
    locations.extend(successors);
    locations.sort_by_key(|location| location.slot);

    // A node stops asking for its share as soon as all moves to it have begun.
    let placement = Placement::of(inputs.clone());
    for (node, stability) in &mut inputs.stability {
        if *stability == Stability::WantsShare && !placement.is_receiving(node) {
            *stability = Stability::Stable;
        }
    }
}

/// Places and starts slots until none moves. Returns the last placement, and appends the others to `earlier`.
///
/// Once a moved slot runs on its new node, it stays there. That can affect the other slots.
pub(super) fn settle(inputs: &mut Inputs, earlier: &mut Vec<(Assignments, Placement)>) -> Placement {
    let mut placement = Placement::of(inputs.clone());
    for _ in 0..ROUNDS_MAX {
        let assignments = placement.assignments();
        start_tasks(inputs, &assignments);
        if *inputs == **placement.inputs() {
            break;
        }

        let previous = core::mem::replace(&mut placement, Placement::of(inputs.clone()));
        let is_settled = placement.assignments() == assignments;
        earlier.push((assignments, previous));
        if is_settled {
            break;
        }
    }
    placement
}

/// Changes sorted inputs as if every assigned slot had started a task on its node, unless the slot has finished.
fn start_tasks(inputs: &mut Inputs, assignments: &Assignments) {
    let earlier = inputs.locations.chunk_by(|one, other| one.slot == other.slot);
    let finished: BTreeMap<(ServiceId, u32), &[Location]> =
        earlier.filter(|all| has_finished(all)).map(|all| (all[0].slot, all)).collect();

    let mut locations = Vec::new();
    for index in 0..inputs.services.len() {
        let id = inputs.services[index].id;
        for (slot, node) in assignments.slots(&id) {
            let service = &inputs.services[index];
            if service.pinned && !inputs.finished.contains(&(id, slot)) {
                inputs.pinned.insert((id, slot), node);
            }
            if service.moves_max.is_some() {
                let at = |phase| Location { slot: (id, slot), node, phase };
                match finished.get(&(id, slot)) {
                    // A finished slot that moves leaves its last task behind.
                    Some(all) if all.contains(&at(Phase::Exited)) => {
                        locations.extend([Phase::Exited, Phase::Finished].map(at))
                    }
                    Some(_) => locations.push(at(Phase::Finished)),
                    None => locations.push(at(Phase::Running)),
                }
            }
            if service.binding(slot) == Some(Binding::New) {
                let service = &mut Arc::make_mut(&mut inputs.services)[index];
                service.bindings.insert(service.placed_as(slot), Binding::Node(node));
            }
        }
    }

    let running = inputs.locations.iter().filter(|location| location.phase == Phase::Running);
    locations.extend(running.filter(|location| assignments.get(&location.slot).is_none()));
    let marks = inputs.locations.iter().filter(|location| location.phase == Phase::Finished);
    locations.extend(marks.filter(|location| !finished.contains_key(&location.slot)));

    locations.sort_by_key(|location| location.slot);
    inputs.locations = Arc::new(locations);
}

/// Returns `true` if the slot with these locations starts no further task.
fn has_finished(locations: &[Location]) -> bool {
    let mut phases = locations.iter().map(|location| location.phase);
    phases.clone().any(|phase| phase == Phase::Finished)
        && phases.all(|phase| matches!(phase, Phase::Exited | Phase::Finished))
}

impl Change {
    pub(super) fn apply(&self, inputs: &mut Inputs) {
        if mutation::on(Mutation::ForecastOfNothing) {
            return;
        }

        match self {
            Self::Fail(id) => {
                inputs.has_down_members = true;
                inputs.nodes.retain(|node| node.id != *id);
                release_pins(inputs, id);
            }
            Self::Drain(id) => {
                for node in inputs.nodes.iter_mut().filter(|node| node.id == *id) {
                    Arc::make_mut(node).active = false;
                }
                release_pins(inputs, id);
            }
            Self::Join { count, labels } => join(inputs, *count, labels),
        }
    }
}

/// Removes the pins to a node. The pins that they have overridden apply again.
fn release_pins(inputs: &mut Inputs, lost: &NodeId) {
    inputs.pinned.retain(|_, node| node != lost);
    inputs.overridden.retain(|_, node| node != lost);

    for (slot, node) in core::mem::take(&mut inputs.overridden) {
        if *inputs.pinned.entry(slot).or_insert(node) != node {
            inputs.overridden.insert(slot, node);
        }
    }
}

/// Adds imaginary nodes named `new-1`, `new-2` and so on.
fn join(inputs: &mut Inputs, count: u32, labels: &BTreeMap<String, String>) {
    let mut capacities: Vec<Amounts> = inputs.nodes.iter().map(|node| node.capacity).collect();
    capacities.sort_unstable();
    let capacity = capacities.get(capacities.len() / 2).copied().unwrap_or_default();

    let platform = inputs.nodes.first().map(|node| (node.os.clone(), node.architecture.clone()));
    let (os, architecture) = platform.unwrap_or_else(|| ("linux".to_string(), "amd64".to_string()));

    let room = NODES_MAX.saturating_sub(inputs.nodes.len());
    let id = |number: u32| NodeId(hash::digest("forecast-node", &[&number.to_be_bytes()]));
    let taken: BTreeSet<NodeId> = inputs.nodes.iter().map(|node| node.id).collect();

    for number in (1..).filter(|number| !taken.contains(&id(*number))).take((count as usize).min(room)) {
        inputs.stability.insert(id(number), Stability::WantsShare);
        inputs.nodes.push(Arc::new(NodeInput {
            id: id(number),
            hostname: alloc::format!("new-{number}"),
            manager: false,
            os: os.clone(),
            architecture: architecture.clone(),
            labels: labels.clone(),
            engine_labels: BTreeMap::new(),
            capacity,
            active: true,
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::placement::ServiceInput;

    fn inputs(nodes: u8) -> Inputs {
        let mut inputs = Inputs::default();
        join(&mut inputs, u32::from(nodes), &BTreeMap::new());
        inputs.services = alloc::vec![ServiceInput::plain(ServiceId([1; 16]), 6)].into();
        inputs
    }

    #[test]
    fn failure_equals_plan_without_the_node() {
        let inputs = inputs(3);
        let gone = inputs.nodes[1].id;
        let forecast = Forecast::of(inputs.clone(), &[Change::Fail(gone)]);

        let mut rest = inputs;
        rest.nodes.remove(1);
        assert_eq!(forecast.after.assignments(), Placement::of(rest).assignments());

        let moves = forecast.moves();
        assert!(forecast.before.assignments().of(&gone).all(|slot| moves.iter().any(|one| one.slot == slot)));
        assert!(moves.iter().all(|one| one.to.is_some() && one.to != Some(gone) && one.from != one.to));
    }

    #[test]
    fn drain_moves_slots_but_keeps_the_node() {
        let inputs = inputs(4);
        let node = inputs.nodes[2].id;
        let drained = Forecast::of(inputs.clone(), &[Change::Drain(node)]);
        let lost = Forecast::of(inputs, &[Change::Fail(node)]);

        assert_eq!(drained.after.assignments(), lost.after.assignments());
        assert_eq!(drained.after.inputs().nodes.len(), 4);
    }

    #[test]
    fn loss_of_a_volume_restores_the_pin_of_a_task() {
        let slot = (ServiceId([1; 16]), 1);
        for index in [1, 2] {
            let mut inputs = inputs(3);
            let holder = inputs.nodes[0].id;
            let runner = inputs.nodes[index].id;
            inputs.pinned.insert(slot, holder);
            inputs.overridden.insert(slot, runner);

            let forecast = Forecast::of(inputs, &[Change::Fail(holder)]);
            assert_eq!(forecast.after.assignments().get(&slot), Some(&runner));
        }
    }

    #[test]
    fn loss_of_a_paused_node_begins_no_recovery() {
        let mut inputs = Inputs { stability: BTreeMap::new(), ..inputs(3) };
        Arc::make_mut(&mut inputs.nodes[0]).active = false;

        let is_fixed =
            |index: usize| Forecast::of(inputs.clone(), &[Change::Fail(inputs.nodes[index].id)]).is_fixed_by_recovery();
        assert!(!is_fixed(0) && is_fixed(1));
    }

    #[test]
    fn joining_nodes_get_the_given_labels() {
        let labels = BTreeMap::from([("zone".to_string(), "b".to_string())]);
        let forecast = Forecast::of(inputs(3), &[Change::Join { count: 2, labels: labels.clone() }]);

        let new: Vec<_> = forecast.after.inputs().nodes.iter().filter(|node| node.labels == labels).collect();
        assert_eq!(new.len(), 2);
        assert_eq!(forecast.after.inputs().nodes.len(), 5, "no id is used twice");
    }
}
