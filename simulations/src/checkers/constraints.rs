//! Checks that tasks run only on nodes that meet their constraints. Tasks on a paused node are exempt, and so are
//! the tasks of an updated service whose slot runs on no other node.
//!
//! The checker evaluates the workload's constraints itself, independently of the core.

use shoal_cluster::intent::model::constraint::Attribute;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::{Cluster, TaskOrder};

use super::assertions::Assertion;
use super::exceptions::Exception;
use super::replicas;
use crate::world::World;

pub(super) fn check(world: &mut World) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Err("no node is up".to_owned()) };

    for (index, node) in world.nodes.iter().enumerate() {
        let wanted = core.intent().nodes().get(&node.id).map(|wanted| &wanted.spec);
        if Exception::NodeIsPaused.when(wanted.is_some_and(|wanted| wanted.availability == Availability::Pause)) {
            continue;
        }

        let label = |name: &String| wanted.and_then(|wanted| wanted.labels.get(name)).map_or("", String::as_str);
        for order in node.containers.running() {
            let Some(service) = core.intent().service(&order.service) else { continue };
            for constraint in &service.spec.placement.constraints {
                let actual = match &constraint.attribute {
                    Attribute::NodeLabel(name) => label(name).to_owned(),
                    Attribute::Hostname => node.name().to_owned(),
                    other => return Err(format!("the checker does not support constraints on {other:?}")),
                };
                Assertion::Constraints.reach();
                if (actual == constraint.value) != constraint.equal
                    && !replicas::may_stay_behind(core, node.id, order)
                    && !Exception::ExcludedByUpdate.when(service.version > 1 && lacks_successor(world, core, order))
                {
                    let task = format!("{}.{}", order.service_name, order.slot);
                    return Err(format!(
                        "node {index} runs {task} in violation of {constraint:?}: the value is {actual:?}"
                    ));
                }
            }
        }
    }

    Ok(())
}

/// Returns `true` if a task's slot has no node, or has used all its attempts.
fn lacks_successor(world: &World, core: &Cluster, order: &TaskOrder) -> bool {
    let assignments = &core.plan().assignments;
    if core.intent().service(&order.service).is_some_and(|service| service.spec.mode.is_global()) {
        return assignments.slots(&order.service).next().is_none();
    }

    let slot = (order.service, order.slot);
    assignments.get(&slot).is_none() || world.watch.may_be_over(slot, None)
}
