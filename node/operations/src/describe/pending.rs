//! Explains in one sentence why a slot has no task.

use std::collections::{BTreeSet, HashMap};

use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::plan::placement::Obstacles;
use shoal_cluster::reports::attempts::Attempts;
use shoal_cluster::{NodeId, ServiceId, Views};

use super::{attempts, conditions, failover, waits};

/// Explains the slots of one snapshot of the views, and caches what they have in common.
pub struct PendingReasons<'a> {
    views: &'a Views,
    now_ms: u64,
    full_nodes: Option<BTreeSet<NodeId>>,
    /// Obstacles are the same for all slots of a service, and a service can have thousands of slots.
    obstacles: HashMap<ServiceId, Option<String>>,
}

impl<'a> PendingReasons<'a> {
    pub fn new(views: &'a Views) -> Self {
        Self { views, now_ms: now_ms(), full_nodes: None, obstacles: HashMap::new() }
    }

    /// Returns the reason why a slot has no task, or `None` if its task is about to start.
    pub fn of(&mut self, service: &Service, slot: u32) -> Option<String> {
        let views = self.views;
        let is_over = views.attempts.get(&(service.id, slot)).is_some_and(Attempts::is_over);

        let blocked = match views.assignments.get(&(service.id, slot)) {
            Some(node) => {
                let full_nodes = self.full_nodes.get_or_insert_with(|| waits::full_nodes(views));
                full_nodes
                    .contains(node)
                    .then(|| waits::address_at(views, node))
                    .or_else(|| failover::waits_at(views, node, &service.id))
            }
            None if is_over => waits::waits_for(views, service, slot),
            None => waits::waits_for(views, service, slot).or_else(|| self.obstacles(service)),
        };

        blocked
            .or_else(|| attempts::words(views, service, slot, self.now_ms))
            .or_else(|| waits::fence_of(views, service).map(str::to_owned))
    }

    fn obstacles(&mut self, service: &Service) -> Option<String> {
        let views = self.views;
        let describe = || {
            let obstacles = Obstacles::of(&views.inputs, &views.assignments, &service.id)?;
            let why = format!("{obstacles}{}", waits::exclusive_note(views, service));
            Some(conditions::blocking(views, service.id).fold(why, |why, node| format!("{why}; {node}")))
        };
        self.obstacles.entry(service.id).or_insert_with(describe).clone()
    }
}
