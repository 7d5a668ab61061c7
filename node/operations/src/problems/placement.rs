//! Finds the slots that no node can take, and the change that would let a node take them.

use shoal_api::problems::{Problem, ProblemKind};
use shoal_api::timestamp::now_ms;
use shoal_cluster::Views;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::{Mode, Service};
use shoal_cluster::plan::host_paths::{PathObstacle, PathWait};
use shoal_cluster::plan::placement::Obstacles;

use super::{Fix, problem, quoted, slots};
use crate::backups::summary as backups;
use crate::describe::advice::{Change, Edit};
use crate::describe::names::node_name;
use crate::describe::ties::Tie;
use crate::describe::{homes, pending};
use crate::status::{Activity, Cause, ServiceStatus};

/// Reports a slot without a node or without a home, in the cases in which no task of a service is missing.
pub(super) fn blocked(status: &ServiceStatus<'_>) -> Option<Problem> {
    let ServiceStatus { views, service, now_ms, .. } = *status;
    let slot = status.slots.iter().chain(&status.without_node).find(|slot| match slot.activity {
        Activity::Waiting(Cause::HostPath(Some(wait))) => !homes::is_brief(views, service, wait, now_ms),
        _ => slot.is_unplaced(),
    })?;

    let name = service.spec.name.as_str();
    let summary = format!("No node can take a task of {name}");
    Some(problem(ProblemKind::PlacementBlocked, name, &summary, &status.reason(slot)?, slots::fix(status, slot)))
}

/// Chooses the command for a slot without a node. It starts with the nodes that come closest to taking the slot.
pub(super) fn fix(views: &Views, service: &Service, slot: u32) -> Option<Fix> {
    if let Some(fix) = for_volume(views, service, slot) {
        return Some(fix);
    }

    let input = views.inputs.services.iter().find(|input| input.id == service.id)?;
    if let Some(node) =
        views.inputs.nodes.iter().find(|node| !node.active && input.may_run_on(node) && is_inactive(views, &node.id))
    {
        return Some(activate("Activate a node that can run the task:", &node_name(views, &node.id)));
    }
    if views.listed().any(|member| !member.state.is_up() && !views.removed.contains_key(&member.id)) {
        return Some(Fix::new("Start the nodes that are down, or add a suitable node:", "shoal node ls"));
    }

    let obstacles = Obstacles::of(&views.inputs, &views.assignments, &service.id)?;
    if obstacles.full + obstacles.too_small > 0 {
        for_reservation(views, service, &obstacles)
    } else if obstacles.replicas_max > 0 {
        let placed = views.assignments.slots(&service.id).count();
        let advice = "Add a node, or run only as many replicas as the nodes may take";
        (service.spec.mode == Mode::Replicated).then(|| Fix::change(advice, Change::scale(&service.spec, placed)))
    } else if obstacles.platform + obstacles.avoided + obstacles.ports + obstacles.crowded > 0 {
        None
    } else {
        let written = obstacles.constraints.iter().filter(|(text, _)| pending::is_written(service, text));
        let (constraint, _) = written.max_by_key(|(_, nodes)| *nodes)?;
        let change = Change::remove_constraint(&service.spec, constraint);
        Some(Fix::change("Add or label a node that meets the constraint, or remove the constraint", change))
    }
}

/// Chooses the command for a slot that waits for the home of a host path.
pub(super) fn for_home(views: &Views, service: &Service, slot: u32, wait: &PathWait) -> Fix {
    match wait.reason {
        PathObstacle::Unchecked(node) => {
            let advice = format!("Check on {} that the path's file system responds:", node_name(views, &node));
            Fix::new(advice, format!("ls {}", quoted(&wait.path)))
        }
        PathObstacle::Unclaimed(_) => Fix::new("Start the node that has the data. List the nodes:", "shoal node ls"),
        PathObstacle::Apart(holder) => {
            let holder = node_name(views, &holder);
            match Tie::of(views, service, slot).as_ref().and_then(|tie| tie.data().volume()) {
                Some(volume) => Fix::new(
                    "Move the volumes to the node that has the files:",
                    format!("shoal volume move {volume} {holder}"),
                ),
                None => Fix::new(
                    format!("Copy the files to one node. List them on {holder}:"),
                    format!("ls {}", quoted(&wait.path)),
                ),
            }
        }
        PathObstacle::SecondWriter => {
            Fix::change("Make one of these changes, or run a single replica", Change::scale(&service.spec, 1))
        }
    }
}

fn for_volume(views: &Views, service: &Service, slot: u32) -> Option<Fix> {
    for volume in backups::lost_volumes(views, service, slot) {
        if let Some(command) = backups::restore_command(views, &volume, now_ms()) {
            return Some(Fix::new(
                "Start the node that has the volume. If its data is lost, restore the backup:",
                command,
            ));
        }
    }

    let tie = Tie::of(views, service, slot)?;
    let holder = &tie.node;
    let node = node_name(views, holder);

    let advice = match views.member(holder) {
        Some(member) if !views.removed.contains_key(holder) && member.state.is_up() => {
            let advice = if tie.is_movable() {
                "Move the volume with `shoal volume move`, or activate its node:"
            } else {
                "Activate the node that has the data:"
            };
            return is_inactive(views, holder).then(|| activate(advice, &node));
        }
        _ if !tie.is_movable() => {
            "Bring back the node that has the data, or restore the files on another node and run \
             `shoal volume place --force`. List its host paths:"
        }
        Some(_) if !views.removed.contains_key(holder) => {
            "Start the node that has the volume, or restore a backup with `shoal volume import`. List its volumes:"
        }
        _ => {
            "Restore a backup with `shoal volume import`, or let the machine join again and run `shoal volume place`. \
             List its volumes:"
        }
    };
    Some(Fix::new(advice, format!("shoal volume ls | grep -w {node}")))
}

fn for_reservation(views: &Views, service: &Service, obstacles: &Obstacles) -> Option<Fix> {
    let reserved = service.spec.reserved;
    let largest = pending::largest_node(views);
    let mut lacks_cpu = reserved.nano_cpus > largest.nano_cpus;
    let mut lacks_memory = reserved.memory_bytes > largest.memory_bytes;
    if obstacles.full > 0 || !(lacks_cpu || lacks_memory) {
        lacks_cpu = reserved.nano_cpus > 0;
        lacks_memory = reserved.memory_bytes > 0;
    }

    let cpus = Edit::Remove("deploy.resources.reservations.cpus");
    let memory = Edit::Remove("deploy.resources.reservations.memory");
    let change = match (lacks_cpu, lacks_memory) {
        (true, true) => Change::update(&service.spec, "--reserve-cpu 0 --reserve-memory 0", &[cpus, memory]),
        (true, false) => Change::update(&service.spec, "--reserve-cpu 0", &[cpus]),
        (false, true) => Change::update(&service.spec, "--reserve-memory 0", &[memory]),
        (false, false) => return None,
    };
    Some(Fix::change("Add a node with enough room, or lower or remove the reservation", change))
}

fn is_inactive(views: &Views, node: &shoal_cluster::NodeId) -> bool {
    views.nodes.get(node).is_some_and(|node| node.spec.availability != Availability::Active)
}

fn activate(advice: &str, node: &str) -> Fix {
    Fix::new(advice, format!("shoal node update --availability active {node}"))
}
