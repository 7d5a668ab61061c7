//! Explains why no node can take a task.

use shoal_api::units::size;
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::{Reserved, Service};
use shoal_cluster::plan::placement::Obstacles;
use shoal_cluster::plan::volumes::VolumeAffinity;

use super::names::node_name;
use super::ties::Data;

/// Explains why no node can take a task. It names volumes instead of the constraints that the plan derives from them,
/// and the amounts that do not fit.
pub fn describe_obstacles(views: &Views, service: &Service, obstacles: &Obstacles) -> String {
    let mut parts = Vec::new();
    let mut obstacles = obstacles.clone();

    if let Some(VolumeAffinity::At { volume, node }) = views.volume_affinities.get(&service.id) {
        parts.push(format!("needs {} on node {}", Data::of(views, service, volume), node_name(views, node)));
    }
    obstacles.constraints.retain(|(text, _)| is_written(service, text));
    if obstacles != (Obstacles { nodes: obstacles.nodes, ..Obstacles::default() }) || obstacles.nodes == 0 {
        parts.push(obstacles.to_string());
    } else if parts.is_empty() {
        parts.push("no node has all its volumes".to_owned());
    }

    if obstacles.too_small + obstacles.full > 0 {
        parts.extend(describe_reservations(service.spec.reserved, largest_node(views)));
    }
    parts.join("; ")
}

fn describe_reservations(task: Reserved, node: Reserved) -> Vec<String> {
    let mut parts = Vec::new();
    if task.memory_bytes > 0 {
        let [task, node] = [task.memory_bytes, node.memory_bytes].map(size);
        parts.push(format!("each task reserves {task} of memory, and the largest node has {node}"));
    }
    if task.nano_cpus > 0 {
        let [task, node] = [task.nano_cpus, node.nano_cpus].map(|nano_cpus| nano_cpus as f64 / 1e9);
        parts.push(format!("each task reserves {task} CPUs, and the largest node has {node}"));
    }
    parts
}

/// Returns `true` if a user has written this constraint.
pub(crate) fn is_written(service: &Service, constraint: &str) -> bool {
    let spec = &service.spec;
    spec.placement.constraints.iter().any(|written| written.to_string() == constraint)
}

/// Returns the most CPUs and the most memory of any node that is up.
pub(crate) fn largest_node(views: &Views) -> Reserved {
    let nodes = views.listed().filter(|member| member.state.is_up()).map(|member| &member.meta);
    Reserved {
        nano_cpus: nodes.clone().map(|node| node.nano_cpus).max().unwrap_or_default(),
        memory_bytes: nodes.map(|node| node.memory_bytes).max().unwrap_or_default(),
    }
}
