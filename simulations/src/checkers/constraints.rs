//! Checks that tasks run only on nodes that meet their constraints. Tasks on a paused node are exempt.
//!
//! The checker evaluates the workload's constraints itself, independently of the core.

use shoal_cluster::intent::model::constraint::Attribute;
use shoal_cluster::intent::model::node::Availability;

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
            for constraint in &core.intent().in_force(service).placement.constraints {
                let actual = match &constraint.attribute {
                    Attribute::NodeLabel(name) => label(name).to_owned(),
                    Attribute::Hostname => node.name().to_owned(),
                    other => return Err(format!("the checker does not support constraints on {other:?}")),
                };
                Assertion::Constraints.reach();
                if (actual == constraint.value) != constraint.equal && !replicas::may_stay_behind(core, node.id, order)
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
