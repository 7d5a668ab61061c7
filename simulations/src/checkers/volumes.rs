//! Checks that tasks run on the node that holds their volumes, and that a node claims a volume durably before it
//! creates the volume.
//!
//! A slot with its own volumes must mount exactly those, and must be assigned to their node if it can run there.
//!
//! Global services are exempt, because each of their tasks mounts the volume of its own node.

use std::collections::BTreeSet;

use shoal_cluster::crdt::Actor;
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::{Mode, PlacementSpec, Reserved, Service, ServiceSpec, TaskSpec};
use shoal_cluster::{Cluster, NodeId, TaskOrder};

use super::assertions::Assertion;
use super::exceptions;
use super::{replicas, watch};
use crate::node::Node;
use crate::world::World;

/// Claims that were found on the disks of their authors.
#[derive(Clone, Debug, Default)]
pub(crate) struct Claims(BTreeSet<(NodeId, Actor, u64)>);

impl Claims {
    /// Checks that a node that starts a container holds its volumes, and has the claims on disk.
    pub(crate) fn starts(&mut self, node: &Node, order: &TaskOrder) -> Result<(), String> {
        let Some(core) = exceptions::readable_core(node).filter(|core| !is_global(core, order)) else { return Ok(()) };
        check_slot_names(core, order)?;
        for name in order.spec.container.volumes() {
            let holder = core.intent().volumes().get(name);
            Assertion::VolumesClaimed.reach();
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
            Assertion::VolumesHeld.reach_if(order.spec.container.volumes().next().is_some());
            let away = order.spec.container.volumes().find(|name| volumes.get(*name) != Some(&node.id));
            if let Some(name) = away.filter(|_| !replicas::may_stay_behind(core, node.id, order)) {
                let slot = order.slot;
                let service = &order.service_name;
                let holder = volumes.get(name);
                return Err(format!("node {index} runs {service}.{slot}, whose volume {name} is on {holder:?}"));
            }
        }
    }

    let mut bound = 0;
    for service in core.intent().services() {
        bound += check_slots(core, service)?;
    }

    let idle = core.intent().services().find_map(|service| {
        let at = home(core, service)?;
        let slots = core.plan().assignments.slots(&service.id).filter(|(_, node)| *node == at).count();
        (slots as u32 != service.spec.replicas).then_some((service, slots))
    });
    if let Some((service, slots)) = idle {
        let service = &service.spec.name;
        return Err(format!("only {slots} slots of {service} are assigned to the node that holds its volumes"));
    }

    if bound > 0 {
        world.count("checks of slots with their own volumes");
    }
    Ok(())
}

/// Returns the names of a slot's own volumes. They are expanded from the text, independently of the core.
fn own_volumes(task: &TaskSpec, slot: u32) -> Vec<VolumeName> {
    let templates = task.container.volume_templates.values();
    let names = templates.map(|template| template.written.replace("{{.Task.Slot}}", &slot.to_string()));
    names.map(|name| VolumeName::new(&name).expect("the workload's names are valid")).collect()
}

/// Checks that a task mounts the volumes of its slot.
fn check_slot_names(core: &Cluster, order: &TaskOrder) -> Result<(), String> {
    let Some(service) = core.intent().service(&order.service) else { return Ok(()) };
    let earlier = service.history.iter().map(|kept| (kept.revision, &kept.spec.task));
    let mut specs = [(service.revision, &service.spec.task)].into_iter().chain(earlier);
    let Some((_, task)) = specs.find(|(revision, _)| *revision == order.revision) else { return Ok(()) };

    let is_mounted = |name: &VolumeName| order.spec.container.volumes().any(|mounted| mounted == name);
    match own_volumes(task, order.slot).iter().find(|name| !is_mounted(name)) {
        Some(name) => Err(format!("starts {}.{} without its volume {name}", order.service_name, order.slot)),
        None => Ok(()),
    }
}

/// Checks the assignments of the slots whose own volumes exist, and returns the number of such slots.
fn check_slots(core: &Cluster, service: &Service) -> Result<usize, String> {
    let spec = &service.spec;
    let mut bound = 0;

    for slot in (0..=spec.replicas).filter(|slot| spec.has_slot(*slot)) {
        for name in own_volumes(&spec.task, slot) {
            let Some(holder) = core.intent().volumes().get(&name) else { continue };
            let assigned = core.plan().assignments.get(&(service.id, slot));
            let must_run =
                is_plain(spec) && accepts_tasks(core, holder) && spec.task.container.volumes().next().is_none();
            Assertion::VolumesOfSlots.reach();
            if assigned != Some(holder) && (assigned.is_some() || must_run) {
                return Err(format!("{}.{slot} is assigned to {assigned:?}, but {name} is on {holder}", spec.name));
            }
            bound += 1;
        }
    }

    Ok(bound)
}

/// Returns `true` if a service has no placement requirements apart from its volumes.
fn is_plain(spec: &ServiceSpec) -> bool {
    spec.mode == Mode::Replicated
        && spec.placement == PlacementSpec::default()
        && spec.reserved == Reserved::default()
        && !spec.is_fenced()
}

fn accepts_tasks(core: &Cluster, node: &NodeId) -> bool {
    let wanted = core.intent().nodes().get(node).map_or_default(|node| node.spec.availability);
    core.membership().is_up(node) && wanted == Availability::Active
}

/// Returns the node that must run all slots of a service: the node holds all its volumes and accepts tasks, and the
/// service has no other placement requirements.
fn home(core: &Cluster, service: &Service) -> Option<NodeId> {
    let spec = &service.spec;
    let holder = |name: &VolumeName| core.intent().volumes().get(name).copied();
    let mut holders = spec.task.container.volumes().map(holder);
    let at = holders.next()??;

    let mut own = (1..=spec.replicas).flat_map(|slot| own_volumes(&spec.task, slot));
    let holds_all = holders.all(|holder| holder == Some(at)) && own.all(|name| holder(&name).is_none_or(|of| of == at));
    (is_plain(spec) && accepts_tasks(core, &at) && holds_all).then_some(at)
}

pub(super) fn is_global(core: &Cluster, order: &TaskOrder) -> bool {
    core.intent().service(&order.service).is_some_and(|service| service.spec.mode.is_global())
}
