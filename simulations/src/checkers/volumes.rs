//! Checks that tasks run on the node that holds their volumes, and that a node claims a volume durably before it
//! creates the volume.
//!
//! Global services are exempt, because each of their tasks mounts the volume of its own node.

use std::collections::BTreeSet;

use shoal_cluster::crdt::Actor;
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::{Mode, PlacementSpec, Reserved, Service};
use shoal_cluster::{Cluster, NodeId, TaskOrder};

use super::{replicas, watch};
use crate::node::Node;
use crate::world::World;

/// Claims that were found on the disks of their authors.
#[derive(Debug, Default)]
pub(crate) struct Claims(BTreeSet<(NodeId, Actor, u64)>);

impl Claims {
    /// Checks that a node that starts a container holds its volumes, and has the claims on disk.
    pub(crate) fn starts(&mut self, node: &Node, order: &TaskOrder) -> Result<(), String> {
        let Some(core) = node.core().filter(|core| !is_global(core, order)) else { return Ok(()) };
        for name in order.spec.container.volumes() {
            let holder = core.intent().volumes().get(name);
            if holder != Some(&node.id) {
                return Err(format!("starts {}, whose volume {name} is on {holder:?}", order.service_name));
            }

            let key = Key::volume(name);
            let dots = || core.intent().versions(&key).iter().map(|version| &version.dot);
            let claims = || dots().map(|dot| (node.id, dot.actor, dot.counter));
            if !claims().all(|claim| self.0.contains(&claim)) {
                watch::durable(core, &node.disk, &key)?;
                self.0.extend(claims());
            }
        }
        Ok(())
    }
}

/// Checks that no container runs without its data, and that services run where their data is if they can.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Err("no node is up".to_owned()) };
    let volumes = core.intent().volumes();
    for (index, node) in world.nodes.iter().enumerate() {
        for order in node.containers.running().filter(|order| !is_global(core, order)) {
            let away = order.spec.container.volumes().find(|name| volumes.get(*name) != Some(&node.id));
            if let Some(name) = away.filter(|_| !replicas::may_stay_behind(core, node.id, order)) {
                let slot = order.slot;
                let service = &order.service_name;
                let holder = volumes.get(name);
                return Err(format!("node {index} runs {service}.{slot}, whose volume {name} is on {holder:?}"));
            }
        }
    }

    let idle = core.intent().services().find_map(|service| {
        let at = home(core, service)?;
        let slots = core.plan().assignments.slots(&service.id).filter(|(_, node)| *node == at).count();
        (slots as u32 != service.spec.replicas).then_some((service, slots))
    });
    idle.map_or(Ok(()), |(service, slots)| {
        Err(format!("only {slots} slots of {} are assigned to the node that holds its volumes", service.spec.name))
    })
}

/// Returns the node that must run all slots of a service: the node holds all its volumes and accepts tasks, and the
/// service has no other placement requirements.
fn home(core: &Cluster, service: &Service) -> Option<NodeId> {
    let spec = core.intent().in_force(service);
    let plain = spec.mode == Mode::Replicated && spec.placement == PlacementSpec::default() && !spec.is_fenced();
    let mut holders = spec.task.container.volumes().map(|name| core.intent().volumes().get(name).copied());
    let at = holders.next()??;

    let wanted = core.intent().nodes().get(&at).map(|node| node.spec.availability).unwrap_or_default();
    let accepts_tasks = core.membership().is_up(&at) && wanted == Availability::Active;
    let is_home =
        plain && spec.reserved == Reserved::default() && accepts_tasks && holders.all(|holder| holder == Some(at));
    is_home.then_some(at)
}

fn is_global(core: &Cluster, order: &TaskOrder) -> bool {
    core.intent().service(&order.service).is_some_and(|service| service.spec.mode.is_global())
}
