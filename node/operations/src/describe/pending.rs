//! Explains in one sentence why a slot has no task.

use std::collections::HashMap;

use shoal_api::services::PendingCode;
use shoal_api::timestamp::now_ms;
use shoal_api::units::size;
use shoal_cluster::intent::model::service::{Reserved, Service};
use shoal_cluster::plan::placement::{Obstacles, VolumeObstacle};
use shoal_cluster::plan::volumes::VolumeAffinity;
use shoal_cluster::reports::attempts::Attempts;
use shoal_cluster::{ServiceId, Views};

use super::names::node_name;
use super::ties::Data;
use super::{attempts, conditions, homes, plugins, waits};

/// Explains the slots of one snapshot of the views, and caches what they have in common.
pub struct PendingReasons<'a> {
    views: &'a Views,
    now_ms: u64,
    /// Obstacles are the same for all slots of a service, and a service can have thousands of slots.
    obstacles: HashMap<ServiceId, Option<(PendingCode, String)>>,
}

impl<'a> PendingReasons<'a> {
    pub fn new(views: &'a Views) -> Self {
        Self { views, now_ms: now_ms(), obstacles: HashMap::new() }
    }

    /// Returns the reason why a slot has no task, or `None` if its task is about to start.
    pub fn of(&mut self, service: &Service, slot: u32) -> Option<String> {
        self.with_code(service, slot).map(|(_, reason)| reason)
    }

    /// Like [`Self::of`], but also returns the code by which clients decide.
    pub fn with_code(&mut self, service: &Service, slot: u32) -> Option<(PendingCode, String)> {
        let views = self.views;
        let is_over = views.attempts.get(&(service.id, slot)).is_some_and(Attempts::is_over);

        let blocked = match views.assignments.get(&(service.id, slot)) {
            Some(_) if homes::wait(views, service, slot).is_some_and(homes::needs_operator) => {
                waits::on_node(views, service, slot).map(|reason| (PendingCode::DataConflict, reason))
            }
            Some(_) => waits::on_node(views, service, slot).map(|reason| (PendingCode::WaitsOnNode, reason)),
            None if is_over => waits_for_volume(views, service, slot),
            None if has_usable_volume(views, service) && !is_apart(views, service, slot) => self.obstacles(service),
            None => waits_for_volume(views, service, slot).or_else(|| self.obstacles(service)),
        };
        blocked.or_else(|| Some((PendingCode::RestartPolicy, attempts::words(views, service, slot, self.now_ms)?)))
    }

    fn obstacles(&mut self, service: &Service) -> Option<(PendingCode, String)> {
        let views = self.views;
        let describe = || {
            let obstacles = Obstacles::of(&views.inputs, &views.assignments, &service.id)?;
            let why =
                format!("{}{}", describe_obstacles(views, service, &obstacles), waits::exclusive_note(views, service));
            let code =
                if obstacles.full > 0 { PendingCode::InsufficientResources } else { PendingCode::NoSuitableNode };
            Some((code, conditions::blocking(views, service.id).fold(why, |why, node| format!("{why}; {node}"))))
        };
        self.obstacles.entry(service.id).or_insert_with(describe).clone()
    }
}

fn waits_for_volume(views: &Views, service: &Service, slot: u32) -> Option<(PendingCode, String)> {
    let reason = waits::waits_for(views, service, slot)?;
    let is_full =
        VolumeObstacle::of(&views.inputs, &views.assignments, &(service.id, slot)) == Some(VolumeObstacle::NodeFull);
    Some((if is_full { PendingCode::InsufficientResources } else { PendingCode::Volume }, reason))
}

fn is_apart(views: &Views, service: &Service, slot: u32) -> bool {
    matches!(views.slot_affinities.get(&(service.id, slot)), Some(VolumeAffinity::Conflict { .. }))
}

/// Returns `true` if the service's volume is on a node that accepts tasks, so that something else is in the way.
fn has_usable_volume(views: &Views, service: &Service) -> bool {
    let Some(VolumeAffinity::At { node, .. }) = views.volume_affinities.get(&service.id) else { return false };
    waits::state_of(views, node).is_none() && plugins::waits_for(views, service).is_none()
}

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
