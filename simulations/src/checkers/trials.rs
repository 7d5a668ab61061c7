//! Remembers how long the containers of each slot have run, and how they have ended. It never asks a core.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::intent::model::service::TaskSpec;
use shoal_cluster::{NodeId, ServiceId, TaskOrder};

use crate::containers::Container;
use crate::node::Node;

/// The percentage of a duration that must have passed in true time. The nodes' clocks run up to 2 % fast.
pub(super) const CLOCK_PERCENT: u64 = 97;

/// The image and the variables of a task. Unlike a revision, it stays the same if a rollback keeps a newer secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Release {
    image: String,
    env: Vec<String>,
}

impl Release {
    pub(super) fn of(task: &TaskSpec) -> Self {
        Self { image: task.image.reference.clone(), env: task.env.clone() }
    }
}

/// The best result that a slot has had with a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trial {
    /// No container has run for the monitor period or has ended by itself.
    Open,
    Failed,
    /// A container has run for the monitor period, or has exited with code 0.
    Passed,
}

/// The containers of one slot and revision that are gone.
#[derive(Clone, Copy, Debug, Default)]
struct Past {
    longest_us: Option<u64>,
    has_ended_by_itself: bool,
    has_done_work: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Trials {
    /// By service, revision and slot.
    slots: BTreeMap<(ServiceId, u64, u32), Past>,
    /// The revisions whose containers have failed on a node before they had a process.
    refused: BTreeSet<(ServiceId, u64, NodeId)>,
    /// The releases that have had a running container.
    releases: BTreeSet<(ServiceId, Release)>,
}

impl Trials {
    /// Records that the process of a container has started.
    pub(crate) fn started(&mut self, order: &TaskOrder) {
        self.releases.insert((order.service, Release::of(&order.spec)));
    }

    /// Records that a container has exited, was stopped, or was lost with its machine.
    pub(super) fn ended(&mut self, at_us: u64, node: NodeId, container: &Container, by_itself: bool) {
        let order = &container.order;
        let past = self.past(order);
        past.longest_us = past.longest_us.max(container.ran_us(at_us));
        past.has_ended_by_itself |= by_itself;

        if by_itself && container.since_us.is_none() {
            self.refused.insert((order.service, order.revision, node));
        }
    }

    /// Records that a container has exited by itself with code 0.
    pub(crate) fn did_work(&mut self, order: &TaskOrder) {
        self.past(order).has_done_work = true;
    }

    fn past(&mut self, order: &TaskOrder) -> &mut Past {
        self.slots.entry((order.service, order.revision, order.slot)).or_default()
    }

    pub(super) fn has_run(&self, service: ServiceId, release: Release) -> bool {
        self.releases.contains(&(service, release))
    }

    pub(super) fn has_refused(&self, service: ServiceId, revision: u64, node: NodeId) -> bool {
        self.refused.contains(&(service, revision, node))
    }

    /// Returns the result of every slot that has had a container of this revision, on any machine.
    pub(super) fn of_revision(
        &self,
        at_us: u64,
        nodes: &[Node],
        (service, revision): (ServiceId, u64),
        monitor_ms: u64,
    ) -> BTreeMap<u32, Trial> {
        let ended = self.slots.range((service, revision, 0)..=(service, revision, u32::MAX));
        let mut slots: BTreeMap<u32, Past> = ended.map(|((.., slot), past)| (*slot, *past)).collect();
        for container in nodes.iter().flat_map(|node| node.containers.iter()) {
            if (container.order.service, container.order.revision) == (service, revision) {
                let past = slots.entry(container.order.slot).or_default();
                past.longest_us = past.longest_us.max(container.ran_us(at_us));
            }
        }

        let monitor_us = monitor_ms * 10 * CLOCK_PERCENT;
        slots.into_iter().map(|(slot, past)| (slot, past.trial(monitor_us))).collect()
    }
}

impl Past {
    fn trial(self, monitor_us: u64) -> Trial {
        if self.has_done_work || self.longest_us >= Some(monitor_us) {
            Trial::Passed
        } else if self.has_ended_by_itself {
            Trial::Failed
        } else {
            Trial::Open
        }
    }
}
