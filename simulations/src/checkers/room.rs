//! Checks that no node is overcommitted: its assigned tasks reserve no more than the node has.

use shoal_cluster::intent::model::node::Availability;

use crate::world::World;

/// Sums the reservations of tasks that run on their assigned node. Paused nodes are skipped, because their tasks stay
/// even if the reservations grow.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Err("no node is up".to_owned()) };

    for (index, node) in world.nodes.iter().enumerate() {
        let wanted = core.intent().nodes().get(&node.id).map(|wanted| wanted.spec.availability);
        let Some(member) = core.membership().members().get(&node.id) else { continue };
        if wanted == Some(Availability::Pause) {
            continue;
        }

        let mut nano_cpus = 0_u64;
        let mut memory_bytes = 0_u64;
        for order in node.containers.running() {
            let here = core.plan().assignments.get(&(order.service, order.slot)) == Some(&node.id);
            if let Some(service) = core.intent().service(&order.service).filter(|_| here) {
                nano_cpus += service.spec.reserved.nano_cpus;
                memory_bytes += service.spec.reserved.memory_bytes;
            }
        }

        let has_cpus = member.meta.nano_cpus;
        let has_bytes = member.meta.memory_bytes;
        if nano_cpus > has_cpus || memory_bytes > has_bytes {
            return Err(format!(
                "{nano_cpus} nano-CPUs and {memory_bytes} bytes are reserved on node {index}, \
                 which has {has_cpus} and {has_bytes}"
            ));
        }
    }

    Ok(())
}
