//! Promise 4: if any eligible node can run a task, the task runs.
//!
//! [`super::replicas`] accepts an empty slot on a broken node only if [`is_trapped`] holds. This checker adds that a
//! node is no longer avoided once it works again.

use std::collections::BTreeSet;

use shoal_cluster::plan::placement::{Binding, NodeInput};
use shoal_cluster::plan::rollout::Goal;
use shoal_cluster::reports::start_failures::{Cause, StartFailureKey};
use shoal_cluster::{Cluster, NodeId, ServiceId};

use super::assertions::Assertion;
use super::exceptions::Exception;
use super::writers;
use crate::workload;
use crate::world::World;

/// The start failures for which placement avoids a node.
pub(crate) type Avoided = BTreeSet<(NodeId, StartFailureKey)>;

/// Returns the start failures that affect placement. They come and go by themselves, which no forecast predicts.
pub(crate) fn note(core: &Cluster) -> Avoided {
    let failures = core.reports().iter().flat_map(|(node, report)| {
        report.start_failures.iter().filter(|(_, failure)| failure.avoid).map(|(key, _)| (*node, *key))
    });
    failures.collect()
}

/// Returns `true` if the slots of a service may move because its tasks fail to start.
pub(crate) fn is_affected(core: &Cluster, id: &ServiceId) -> bool {
    let is_reported = core.reports().iter().any(|(_, report)| report.start_failures.keys().any(|key| key.0 == *id));
    let is_flawed = core
        .intent()
        .service(id)
        .is_some_and(|service| core.intent().in_use(service).any(|spec| workload::is_flawed(core, &spec.task)));
    Exception::StartFailures.when(is_reported || is_flawed)
}

/// Returns `true` if a node cannot start containers, and no other node is eligible for its slots of a service.
pub(super) fn is_trapped(world: &World, core: &Cluster, id: &ServiceId, at: NodeId) -> bool {
    if !is_broken(world, at) {
        return false;
    }

    let inputs = core.plan().inputs();
    let Some(service) = inputs.services.iter().find(|service| service.id == *id) else { return true };
    let is_eligible = |node: &NodeInput| {
        node.active && !is_broken(world, node.id) && service.may_run_on(node) && service.reserved.fits(&node.capacity)
    };

    let is_paused = inputs.nodes.iter().any(|node| node.id == at && !node.active);
    let has_volumes = service.bindings.values().any(|binding| *binding == Binding::Node(at));
    service.global || is_paused || has_volumes || !inputs.nodes.iter().any(|node| is_eligible(node))
}

fn is_broken(world: &World, id: NodeId) -> bool {
    world.nodes.iter().any(|node| node.id == id && node.refuses_until_us > world.at_us)
}

/// Checks that no working node blames its host for a revision that can start. Services that stop before they move are
/// exempt, because they return only after an hour.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    for (index, core) in world.up() {
        let id = world.nodes[index].id;
        let Some(report) = core.reports().of(&id).filter(|_| !is_broken(world, id)) else { continue };

        // In a passing run, a host that was broken has withdrawn its reports.
        Assertion::StartFailures.reach_if(world.nodes[index].has_refused);
        for ((service, revision), _) in report.start_failures.iter().filter(|(_, found)| found.cause == Cause::Host) {
            let Some(service) = core.intent().service(service) else { continue };
            let goal = Goal::of(service, core.intent().outcome(service));
            let mut aims = [Some(goal.target), goal.base].into_iter().flatten();
            let is_flawed = aims.any(|aim| aim.revision == *revision && workload::is_flawed(core, aim.task));

            let stops_first = service.spec.is_fenced() || writers::stops_first(core, &service.id);
            if !is_flawed && !Exception::StartFailuresStopFirst.when(stops_first) {
                return Err(format!("node {index} works, but reports that it cannot start {}", service.spec.name));
            }
        }
    }
    Ok(())
}
