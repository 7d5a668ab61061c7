//! Checks that a forecast predicts the real plan after the failure or the drain of a node, slot by slot.
//!
//! The forecast of a join is not checked, and `shoal plan --join` always calls it an estimate.
//!
//! Jobs are never compared. The whole comparison is skipped, and the skip is counted in the report, in these cases:
//!
//! - The world has pinned services and some slot has no room. The plan then depends on which slot found room first.
//! - Slots must make room for other slots, a node is overcommitted, or a node evens out a service while another gets
//!   its share. The forecast is then marked as approximate.
//! - A pinned slot moves, and its start changes where other moving slots go.
//! - A service was rolled back or created its volumes in the meantime.
//! - A node has begun or ceased to be avoided because of a start failure.
//! - A replicated job has made progress, which may have freed its reservations.
//! - A slot without a task that keeps it in place is not on its predicted node. Either its service keeps failing, or
//!   a fenced slot of the service still waits for its turn.
//!
//! The first three cases do not apply if a recovery fixes the result, which is usual for a failure or a drain.
//!
//! A rollout that ends in the meantime is a second change, so the forecast is continued with it. That result is not
//! compared if several nodes then compete to even out services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_cluster::plan::forecast::{Change, Forecast};
use shoal_cluster::plan::placement::{Amounts, Assignments, Inputs, NodeInput, Phase, Placement, ServiceInput};
use shoal_cluster::plan::volumes::{VolumeAffinity, affinities};
use shoal_cluster::reports::stability::Stability;
use shoal_cluster::{Cluster, NodeId, ServiceId};

use super::assertions::Assertion;
use super::exceptions::Exception;
use super::start_failures::{self, Avoided};
use crate::world::World;

/// The predicted assignments. Jobs are left out, because they may complete before the comparison.
#[derive(Clone, Debug)]
pub(crate) struct Prediction {
    assignments: Assignments,
    services: Vec<ServiceInput>,
    avoided: Avoided,
    inputs: Inputs,
    /// The services that could still start two revisions.
    updating: BTreeSet<ServiceId>,
    /// The slots that are predicted to move.
    moved: BTreeSet<(ServiceId, u32)>,
    depends_on_timing: bool,
    /// Whether the order in which slots start is no excuse for a difference.
    is_fixed: bool,
}

impl Prediction {
    fn of(forecast: &Forecast, core: &Cluster) -> Option<Self> {
        let pinned = forecast.after.inputs().services.iter().any(|service| service.pinned);
        let lacks_room = forecast.before.pending() > 0 || forecast.after.pending() > 0;
        let is_fixed = forecast.is_fixed_by_recovery();
        (is_fixed || !pinned || !lacks_room).then(|| Self {
            is_fixed,
            moved: forecast.moves().iter().map(|moved| moved.slot).collect(),
            depends_on_timing: forecast.makes_room() || forecast.overcommits() || forecast.has_rival_moves(),
            ..Self::new(&forecast.after.assignments(), forecast.after.inputs(), core)
        })
    }

    fn new(assignments: &Assignments, inputs: &Inputs, core: &Cluster) -> Self {
        let is_job = |id: &ServiceId| core.intent().service(id).is_some_and(|service| service.spec.mode.is_job());
        let slots = assignments.iter().filter(|((service, _), _)| !is_job(service));
        let services = inputs.services.iter().filter(|service| !is_job(&service.id));
        Self {
            assignments: slots.collect(),
            // The end of a rollout changes how many slots may move at a time, but not where they end up.
            services: services.map(|service| ServiceInput { moves_max: None, ..service.clone() }).collect(),
            avoided: start_failures::note(core),
            inputs: inputs.clone(),
            updating: updating(core),
            moved: BTreeSet::new(),
            depends_on_timing: false,
            is_fixed: false,
        }
    }

    /// Continues the forecast if an update has ended. That releases the pins for the volumes of its base.
    fn after_rollouts(self, core: &Cluster) -> Self {
        let ended = &self.updating - &updating(core);
        let is_released = |slot: &(ServiceId, u32)| {
            let is_rebalanced = self.services.iter().any(|service| service.id == slot.0 && !service.pinned);
            ended.contains(&slot.0) && is_rebalanced
        };
        let is_active = |id: &NodeId| self.inputs.nodes.iter().any(|node| node.id == *id && node.active);

        let mut inputs = self.inputs.clone();
        inputs.pinned.retain(|slot, node| !(is_released(slot) && is_active(node)));
        let was_held = |service: &ServiceInput| service.moves_max == Some(0) && ended.contains(&service.id);
        if inputs.pinned == self.inputs.pinned && !inputs.services.iter().any(was_held) {
            return self;
        }

        // Each settled node decides for itself, so the first one that learns of the end can take another node's slot.
        let placement = Placement::of(inputs.clone());
        let has_rivals = inputs.nodes.iter().filter(|node| placement.is_receiving(&node.id)).count() > 1;

        // The end of a rollout is a reason for settled nodes to even out services.
        for stability in inputs.stability.values_mut().filter(|stability| **stability == Stability::Settled) {
            *stability = Stability::Stable;
        }

        let after = Forecast::of(inputs, &[]).after;
        if after.inputs().pinned == self.inputs.pinned
            && after.assignments() == Placement::of(self.inputs.clone()).assignments()
        {
            return self;
        }

        Self {
            avoided: self.avoided,
            moved: self.moved,
            depends_on_timing: self.depends_on_timing || has_rivals,
            ..Self::new(&after.assignments(), after.inputs(), core)
        }
    }

    /// Returns `true` if a moving slot gets another node once one or all of the moving pinned slots have started.
    fn depends_on_start_order(&self) -> bool {
        let mut inputs = self.inputs.clone();
        inputs.pinned.retain(|slot, _| !self.moved.contains(slot));
        Arc::make_mut(&mut inputs.locations).retain(|location| !self.moved.contains(&location.slot));
        let at_first = Placement::of(inputs.clone()).assignments();

        let new_pins: Vec<_> = self.inputs.pinned.iter().filter(|(slot, _)| self.moved.contains(slot)).collect();
        new_pins.chunks(1).chain([new_pins.as_slice()]).any(|started| {
            let mut inputs = inputs.clone();
            inputs.pinned.extend(started.iter().copied());
            let assignments = Placement::of(inputs).assignments();
            self.moved.iter().any(|slot| assignments.get(slot) != at_first.get(slot))
        })
    }
}

fn updating(core: &Cluster) -> BTreeSet<ServiceId> {
    let services = core.intent().services().filter(|service| core.intent().in_use(service).count() > 1);
    services.map(|service| service.id).collect()
}

/// Forecasts a change on the first live node. The world must settle before the result is compared.
pub(crate) fn predict(world: &World, change: Change) -> Option<Prediction> {
    let (_, core) = world.up().next()?;
    let forecast = Forecast::of(core.plan().inputs().as_ref().clone(), &[change]);
    Prediction::of(&forecast, core)
}

/// Returns the node that the forecast of a join with these labels adds.
pub(crate) fn joining_node(world: &World, labels: BTreeMap<String, String>) -> Result<Arc<NodeInput>, String> {
    let (_, core) = world.up().next().ok_or("forecast: no node is up")?;
    let forecast = Forecast::of(core.plan().inputs().as_ref().clone(), &[Change::Join { count: 1, labels }]);

    let known = |node: &NodeInput| forecast.before.inputs().nodes.iter().any(|known| known.id == node.id);
    let new = forecast.after.inputs().nodes.iter().find(|node| !known(node)).cloned();
    new.ok_or_else(|| "forecast: the forecast of a join contains no new node".to_owned())
}

/// Compares a forecast, if there is one, with the plan of the first live node. All nodes have the same plan.
pub(crate) fn check(
    world: &mut World,
    predicted: Option<Prediction>,
    assertion: Assertion,
    what: &str,
) -> Result<(), String> {
    let compared = predicted.map_or(Ok(false), |predicted| compare(world, predicted, what))?;
    assertion.reach_if(compared);
    Exception::ForecastApproximate.when(!compared);
    world.count(if compared { "forecasts that came true" } else { "forecasts that were not compared" });
    Ok(())
}

/// Returns the plan's assignments. If the moves of a service are held up because its tasks fail to start, returns the
/// assignments to which these moves lead.
fn destinations(core: &Cluster) -> Assignments {
    let forecast = Forecast::of(core.plan().inputs().as_ref().clone(), &[]);
    let is_held_up = forecast.moves().iter().any(|moved| start_failures::is_affected(core, &moved.slot.0));
    if is_held_up { forecast.after.assignments() } else { core.plan().assignments.clone() }
}

/// Returns `true` if the forecast matches the plan, `false` if they cannot be compared, and an error if they differ.
fn compare(world: &World, predicted: Prediction, what: &str) -> Result<bool, String> {
    let Some((_, core)) = world.up().next() else { return Err("forecast: no node is up".to_owned()) };
    let predicted = predicted.after_rollouts(core);
    let actual = Prediction::new(&destinations(core), core.plan().inputs(), core);

    if actual.avoided != predicted.avoided {
        return Ok(false);
    }

    let has_drifted = world.watch.drift.as_ref().is_some_and(|drift| drift.avoids_other_nodes);
    if predicted.assignments != actual.assignments
        && (has_drifted || (!predicted.is_fixed && (predicted.depends_on_timing || predicted.depends_on_start_order())))
    {
        return Ok(false);
    }

    // A task may have failed on the new node, which rolls its service back to different constraints. Nothing else
    // changes specs in the meantime.
    let rolled_back =
        |id: &ServiceId| core.intent().service(id).is_some_and(|service| core.intent().verdict(service).is_back());
    // A service that could run nowhere creates its volumes on the new node, and its waiting slots follow.
    let affinities = affinities(core.intent());
    let created_volumes = |id: &ServiceId| matches!(affinities.get(id), Some(VolumeAffinity::At { .. }));
    // Slots with their own volumes do the same. A slot that is still waiting to start has not created its volumes.
    let has_slot_volumes = |id: &ServiceId| actual.services.iter().any(|one| one.id == *id && !one.bindings.is_empty());
    let is_excused = |id: &ServiceId| {
        rolled_back(id) || created_volumes(id) || has_slot_volumes(id) || start_failures::is_affected(core, id)
    };
    let mut changed = actual.services.iter().filter(|service| !predicted.services.contains(service)).peekable();
    if changed.peek().is_some() && changed.all(|service| is_excused(&service.id)) {
        return Ok(false);
    }

    let mut jobs = predicted.inputs.services.iter().filter(|one| one.job.is_some() && !one.global);
    if jobs.any(|job| job.reserved != Amounts::default() && !actual.inputs.services.contains(job))
        && predicted.assignments != actual.assignments
    {
        return Ok(false);
    }

    let is_waiting = |slot: &(ServiceId, u32)| {
        let is_fenced = core.intent().service(&slot.0).is_some_and(|service| service.spec.is_fenced());
        is_fenced && actual.inputs.locations.iter().all(|at| at.slot != *slot || at.phase == Phase::Stopping)
    };
    let predicted = predicted.assignments;
    let actual = actual.assignments;

    let slots = predicted.iter().chain(actual.iter()).map(|(slot, _)| slot);
    let different: Vec<_> = slots.filter(|slot| predicted.get(slot) != actual.get(slot)).collect();
    let is_queued = |id: ServiceId| actual.slots(&id).any(|(number, _)| is_waiting(&(id, number)));
    if different.iter().any(|slot| start_failures::is_affected(core, &slot.0) || is_waiting(slot) || is_queued(slot.0))
    {
        return Ok(false);
    }

    let Some(slot) = different.first().copied() else { return Ok(true) };
    let name =
        core.intent().service(&slot.0).map_or_else(|| slot.0.to_string(), |service| service.spec.name.to_string());
    let expected = predicted.get(&slot).map(ToString::to_string);
    let found = actual.get(&slot).map(ToString::to_string);
    Err(format!("forecast: {what} put {name}.{} on {found:?}, but the forecast was {expected:?}", slot.1))
}
