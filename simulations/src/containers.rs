//! The simulated container runtime of one node. Containers start and exit after random delays.

use std::collections::BTreeMap;

use shoal_cluster::intent::model::service::Reserved;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{TaskId, TaskOrder, TaskOutcome};

use crate::workload::Flaw;

/// The lifecycle phase of a simulated container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The container is created but does not run yet.
    Starting,
    /// The container's process runs.
    Running,
    /// The container was asked to stop, but its process still runs.
    Stopping,
}

/// One simulated container.
#[derive(Clone, Debug)]
pub(crate) struct Container {
    pub(crate) order: TaskOrder,
    pub(crate) phase: Phase,
    /// The reservation with which the container started.
    pub(crate) reserved: Reserved,
    /// Whether the container ignores the stop signal and must be killed.
    pub(crate) hangs: bool,
    /// The way in which the running process fails its clients.
    pub(crate) flaw: Option<Flaw>,
    /// When the core ordered the start.
    pub(crate) ordered_us: u64,
    /// When the container started running.
    pub(crate) since_us: Option<u64>,
}

impl Container {
    pub(crate) fn new(ordered_us: u64, order: TaskOrder, reserved: Reserved) -> Self {
        Self { order, reserved, phase: Phase::Starting, hangs: false, flaw: None, ordered_us, since_us: None }
    }

    /// Returns how long the container has run, or `None` if it has not started.
    pub(crate) fn ran_us(&self, at_us: u64) -> Option<u64> {
        self.since_us.map(|since_us| at_us.saturating_sub(since_us))
    }
}

/// The containers of one host. They can outlive the host's daemon.
#[derive(Clone, Debug, Default)]
pub(crate) struct Containers {
    live: BTreeMap<TaskId, Container>,
    /// The containers that exited by themselves while the daemon was down, with their exit codes.
    unreported: Vec<(TaskOrder, i32)>,
    /// The containers that have exited and have not been removed, oldest first.
    pub(crate) finished: Vec<(TaskOrder, TaskOutcome)>,
    /// Increases whenever a container may have been created, changed its phase or exited.
    pub(crate) changes: u64,
}

impl Containers {
    /// Creates a container. Returns `false` if it already exists.
    pub(crate) fn start(&mut self, at_us: u64, order: TaskOrder, reserved: Reserved) -> bool {
        if self.live.contains_key(&order.id) {
            return false;
        }
        self.live.insert(order.id, Container::new(at_us, order, reserved));
        self.changes += 1;
        true
    }

    /// Moves a starting container to running. Returns `true` if it was starting.
    pub(crate) fn run(&mut self, at_us: u64, id: &TaskId, flaw: Option<Flaw>) -> bool {
        let Some(container) = self.live.get_mut(id).filter(|container| container.phase == Phase::Starting) else {
            return false;
        };
        container.phase = Phase::Running;
        container.since_us = Some(at_us);
        container.flaw = flaw;
        self.changes += 1;
        true
    }

    /// Asks a container to stop and returns its previous state. Returns `None` if it is unknown or already stopping.
    pub(crate) fn stop(&mut self, id: &TaskId) -> Option<Container> {
        let container = self.live.get_mut(id).filter(|container| container.phase != Phase::Stopping)?;
        let before = container.clone();
        container.phase = Phase::Stopping;
        self.changes += 1;
        Some(before)
    }

    /// Makes a container ignore the stop signal.
    pub(crate) fn hang(&mut self, id: &TaskId) {
        if let Some(container) = self.live.get_mut(id) {
            container.hangs = true;
        }
    }

    pub(crate) fn find(&self, id: &TaskId) -> Option<&Container> {
        self.live.get(id)
    }

    /// Removes and returns a container that has exited.
    pub(crate) fn end(&mut self, id: &TaskId) -> Option<Container> {
        self.changes += 1;
        self.live.remove(id)
    }

    /// Removes and returns all containers, as after a power loss.
    pub(crate) fn clear(&mut self) -> Vec<Container> {
        self.changes += 1;
        self.unreported.clear();
        std::mem::take(&mut self.live).into_values().collect()
    }

    /// Returns the containers that a restarted daemon finds. Containers that were still starting are dropped.
    pub(crate) fn recover(&mut self) -> Vec<(TaskOrder, TaskState)> {
        self.changes += 1;
        self.live.retain(|_, container| container.phase != Phase::Starting);
        let found = self.live.values().map(|container| {
            let state = match (container.phase, container.flaw) {
                (Phase::Stopping, _) => TaskState::Stopping,
                (_, Some(Flaw::Health)) => TaskState::Starting,
                _ => TaskState::Running,
            };
            (container.order.clone(), state)
        });
        found.collect()
    }

    /// Remembers a container that exited while the daemon was down.
    pub(crate) fn leave(&mut self, order: TaskOrder, exit_code: i32) {
        self.unreported.push((order, exit_code));
    }

    /// Takes the containers that exited while the daemon was down, with their exit codes.
    pub(crate) fn take_unreported(&mut self) -> Vec<(TaskOrder, i32)> {
        std::mem::take(&mut self.unreported)
    }

    /// Returns the containers whose process runs, including those that are stopping.
    pub(crate) fn running(&self) -> impl Iterator<Item = &TaskOrder> {
        self.live.values().filter(|container| container.phase != Phase::Starting).map(|container| &container.order)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Container> {
        self.live.values()
    }
}
