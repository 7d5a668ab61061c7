//! Waits: in words, why the slots of a service wait for a volume, or for a majority of the members.

use std::collections::{BTreeSet, HashMap};

use shoal_cluster::address::TASK_HOSTS_COUNT;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::plan::volumes::VolumeAffinity;
use shoal_cluster::{NodeId, Views};

use crate::api::lookup::node_name;

/// Returns what a slot of a fenced service that runs nowhere waits for besides a node; nothing if the service is not
/// fenced.
pub(crate) fn fence_of(views: &Views, service: &Service) -> Option<&'static str> {
    if !service.spec.is_fenced() {
        return None;
    }
    if !views.majority {
        return Some("fenced: this side has no majority of the members");
    }
    let down = views.members.iter().any(|member| member.state == MemberState::Down);
    down.then_some("fenced: waits until a node that is down must have stopped it")
}

/// Returns what a slot of a service that runs nowhere waits for; none if that is no volume.
pub(crate) fn waits_for(views: &Views, service: &Service, slot: u32) -> Option<String> {
    match views.volume_affinities.get(&service.id)? {
        // This is the one that makes it.
        VolumeAffinity::Makes(_) if slot == 1 => None,
        VolumeAffinity::Makes(volume) => {
            Some(format!("waits for volume {volume}, which the service's first task makes"))
        }
        VolumeAffinity::Waits { volume, maker } => {
            let maker = views.services.iter().find(|service| service.id == *maker);
            let maker = maker.map(|maker| maker.spec.name.to_string()).unwrap_or_default();
            Some(format!("waits for volume {volume}, which service {maker} makes"))
        }
        VolumeAffinity::At { volume, node } => {
            let state = state_of(views, node).map(|state| format!(", which {state}"));
            Some(format!("waits for volume {volume} on node {}{}", node_name(views, node), state.unwrap_or_default()))
        }
        VolumeAffinity::Conflict { one, other } => Some(format!(
            "its volumes are on two nodes: {} on {}, {} on {}",
            one.0,
            node_name(views, &one.1),
            other.0,
            node_name(views, &other.1)
        )),
    }
}

/// Returns how many tasks one node may run: as the plan has it, and at most one for each address.
fn tasks_max(views: &Views) -> usize {
    let placed = views.inputs.tasks_per_node_max as usize;
    if placed == 0 { TASK_HOSTS_COUNT } else { placed.min(TASK_HOSTS_COUNT) }
}

/// Says why a slot without a node may wait although nodes have room, as the end of a sentence.
pub(crate) fn alone(service: &Service) -> &'static str {
    let is_on_hosts = service.spec.endpoint.is_on_hosts();
    if is_on_hosts { "; a port published with mode=host leaves room for one task on each node" } else { "" }
}

/// Returns the nodes that run as many tasks as one may.
pub(crate) fn full_nodes(views: &Views) -> BTreeSet<NodeId> {
    let most = tasks_max(views);
    let mut tasks: HashMap<NodeId, usize> = HashMap::new();
    for task in views.tasks.iter().filter(|task| task.reachable && !task.report.state.is_final()) {
        *tasks.entry(task.node).or_default() += 1;
    }
    tasks.into_iter().filter(|(_, count)| *count >= most).map(|(node, _)| node).collect()
}

/// Returns what a slot waits for that such a node has.
pub(crate) fn address_at(views: &Views, node: &NodeId) -> String {
    let (name, most) = (node_name(views, node), tasks_max(views));
    format!("waits for an address: node {name} runs {most} tasks, as many as one node may")
}

/// Returns what keeps a node from running tasks, as the end of a sentence; none if nothing does.
pub(crate) fn state_of(views: &Views, node: &NodeId) -> Option<&'static str> {
    let Some(member) = views.member(node) else { return Some("is not a member any more") };
    if views.removed.get(node).is_some_and(|by| by != node) {
        return Some("was removed");
    }
    match member.state {
        MemberState::Down => return Some("is down"),
        MemberState::Left => return Some("has left"),
        MemberState::Alive | MemberState::Suspect => {}
    }
    match views.nodes.get(node).map(|node| node.spec.availability).unwrap_or_default() {
        Availability::Active => None,
        Availability::Pause => Some("is paused"),
        Availability::Drain => Some("is drained"),
    }
}
