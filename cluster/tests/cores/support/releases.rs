//! Deploys numbered releases of one service, and makes some of them fail.

use std::time::Duration;

use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::intent::model::update::{Outcome, Verdict};
use shoal_cluster::{Command, Input, TaskEvent, TaskOrder};

use super::World;

pub const MINUTE: Duration = Duration::from_mins(1);

pub fn set_release(spec: &mut ServiceSpec, release: u8) {
    spec.task.env = vec![release.to_string()];
}

pub fn release_of(order: &TaskOrder) -> u8 {
    order.spec.env[0].parse().unwrap()
}

impl World {
    pub fn only_service(&self, node: usize) -> Service {
        self.core(node).intent().services().next().unwrap().clone()
    }

    pub fn outcome(&self, node: usize) -> Outcome {
        self.core(node).intent().outcome(&self.only_service(node))
    }

    pub fn verdict(&self, node: usize) -> Verdict {
        self.core(node).intent().verdict(&self.only_service(node))
    }

    /// Changes the spec that `service inspect` shows on a node.
    pub fn update(&mut self, node: usize, edit: impl FnOnce(&mut ServiceSpec)) {
        let service = self.only_service(node);
        let mut spec = service.spec.clone();
        edit(&mut spec);
        self.apply(node, Command::UpdateService { id: service.id, version: service.index, spec }).unwrap();
    }

    pub fn all_containers(&self) -> impl Iterator<Item = &TaskOrder> {
        self.nodes.iter().filter(|node| node.core.is_some()).flat_map(|node| node.containers.values())
    }

    /// Returns the releases of all containers, in ascending order.
    pub fn releases(&self) -> Vec<u8> {
        let mut releases: Vec<u8> = self.all_containers().map(release_of).collect();
        releases.sort_unstable();
        releases
    }

    /// Advances the clock. The containers for which `fails` returns `true` on their node exit within half a second.
    pub fn run_failing(&mut self, time: Duration, fails: impl Fn(usize, &TaskOrder) -> bool) {
        for _ in 0..time.as_millis() / 500 {
            self.run(Duration::from_millis(500));
            for node in 0..self.nodes.len() {
                for (id, order) in self.nodes[node].containers.clone() {
                    if fails(node, &order) {
                        self.nodes[node].containers.remove(&id);
                        let ended = TaskEvent::Ended { id, exit_code: Some(1), error: String::new() };
                        self.input(node, Input::Task(ended));
                    }
                }
            }
        }
    }
}
