//! Invariants that must hold at every moment, with or without faults.
//!
//! Slots and addresses are unique, a moving task stops only after its successor runs, and a node sends nothing before
//! it is durable.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use shoal_cluster::intent::key::Key;
use shoal_cluster::record::Record;
use shoal_cluster::{Cluster, NodeId, ServiceId, TaskOrder};

use super::SharedAddresses;
use super::assertions::Assertion;
use super::contents::Contents;
use super::drift::Drift;
use super::exceptions::{self, Exception};
use super::fenced::Fenced;
use super::jobs::{self, Done};
use super::outcomes::Writes;
use super::over::{self, Over};
use super::removed::Removed;
use super::rollouts::{self, Moves};
use super::room;
use super::schedules::Ticks;
use super::trials::Trials;
use super::volumes::Claims;
use super::witnessed::Witnessed;
use super::writers;
use crate::containers::{Container, Phase};
use crate::daemon::Daemon;
use crate::disk::Disk;
use crate::node::Node;

/// How long ago a successor may have exited when its predecessor is stopped. The news can take this long, because an
/// isolated node needs about 90 s to detect that twelve other nodes are gone.
const SUCCESSOR_US: u64 = 150_000_000;

/// The state of the checkers that run on every event.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watch {
    /// When the task with each address exited.
    addresses: BTreeMap<Ipv6Addr, u64>,
    /// For each slot and node, when the last task exited and in which epoch of the node.
    slots: BTreeMap<(ServiceId, u32), BTreeMap<NodeId, (u64, u64)>>,
    moves: Moves,
    pub(crate) trials: Trials,
    pub(super) writes: Writes,
    /// IPv4 addresses that are shared.
    pub(crate) shared_addresses: SharedAddresses,
    /// The completed slots of jobs.
    pub(crate) done: Done,
    pub(crate) ticks: Ticks,
    /// The slots that had finished when the world was last stable.
    pub(crate) over: Over,
    pub(crate) fenced: Fenced,
    /// The removals that nodes know of.
    pub(crate) removed: Removed,
    /// The volume claims that are known to be durable.
    pub(crate) claims: Claims,
    pub(crate) contents: Contents,
    pub(crate) witnessed: Witnessed,
    /// Set when the first phase after the heal begins.
    pub(crate) drift: Option<Drift>,
}

impl Watch {
    /// Records that a container has exited, was stopped, or was lost with its machine.
    pub(crate) fn ended(&mut self, at_us: u64, nodes: &[Node], node: usize, container: &Container, by_itself: bool) {
        let order = &container.order;
        self.moves.ended(at_us, order, container.ran_us(at_us), by_itself);
        self.trials.ended(at_us, nodes[node].id, container, by_itself);
        if container.phase == Phase::Starting {
            return;
        }

        self.addresses.insert(order.addresses.v6, at_us);
        self.slots.entry((order.service, order.slot)).or_default().insert(nodes[node].id, (at_us, nodes[node].begun));
    }

    /// Records that a new daemon has adopted a container that exited while no daemon ran. The daemon reports the task
    /// as running until it learns of the exit, so other nodes may take it for a successor.
    pub(crate) fn adopted(&mut self, at_us: u64, nodes: &[Node], node: usize, order: &TaskOrder) {
        self.slots.entry((order.service, order.slot)).or_default().insert(nodes[node].id, (at_us, nodes[node].begun));
    }

    /// Returns `true` if a task in the slot has exited by itself, so that its restart policy may have finished the
    /// slot. A `revision` of `None` matches any revision.
    pub(super) fn may_be_over(&self, slot: (ServiceId, u32), revision: Option<u64>) -> bool {
        self.moves.ended_by_itself(slot, revision)
    }

    /// Returns when the task with this address exited, or 0 if there was no such task.
    pub(crate) fn ended_us(&self, address: &Ipv6Addr) -> u64 {
        self.addresses.get(address).copied().unwrap_or(0)
    }

    /// Checks that a node that starts a container has no other container in that slot, unless the service is
    /// start-first. Also checks the parallelism of rollouts.
    pub(crate) fn starts(&mut self, at_us: u64, nodes: &[Node], at: usize, order: &TaskOrder) -> Result<(), String> {
        let node = &nodes[at];
        over::starts(&mut self.over, nodes, order)?;
        let Some(core) = exceptions::readable_core(node) else { return Ok(()) };
        jobs::starts(core, order)?;

        Assertion::WatchSlots.reach();
        let duplicate = node.containers.iter().find(|container| {
            let there = &container.order;
            let same = (there.service, there.slot) == (order.service, order.slot);
            container.phase != Phase::Stopping && same && !rollouts::may_overlap(node, container, order)
        });
        match duplicate {
            Some(duplicate) if duplicate.order.id != order.id => {
                let other = (duplicate.order.revision, duplicate.phase);
                Err(format!(
                    "starts revision {} in slot {} of {} next to {other:?}",
                    order.revision, order.slot, order.service_name
                ))
            }
            Some(_) | None => self.moves.starts(at_us, nodes, at, order),
        }
    }

    /// Checks that no other container, on any side of a partition, has the IPv6 address of a new container.
    pub(crate) fn runs(&self, nodes: &[Node], node: usize, order: &TaskOrder) -> Result<(), String> {
        for (other, machine) in nodes.iter().enumerate() {
            let duplicate = machine.containers.running().find(|there| there.addresses.v6 == order.addresses.v6);
            if duplicate.is_some_and(|duplicate| duplicate.id != order.id) {
                return Err(format!("nodes {other} and {node} both run a task with {}", order.addresses.v6));
            }
        }
        Ok(())
    }

    /// Checks that a node stops a container of a wanted slot only if, as far as the node can know, a successor runs or
    /// ran recently. Also checks the parallelism of rollouts.
    pub(crate) fn stops(&mut self, at_us: u64, nodes: &[Node], node: usize, order: &TaskOrder) -> Result<(), String> {
        let Some(core) = exceptions::readable_core(&nodes[node]) else { return Ok(()) };
        let slot = (order.service, order.slot);
        let wanted = core.intent().service(&order.service).is_some_and(|service| {
            let revision = service.revision;
            // A job's task that must leave its node stops before another task starts.
            revision == order.revision && service.spec.has_slot(order.slot) && !service.spec.mode.is_job()
        });

        let assignments = core.assignments_behind(&order.id);
        let assigned = assignments.get(&slot);
        if let Some(drift) = self.drift.as_mut().filter(|_| assigned != Some(&nodes[node].id)) {
            drift.reassigned.insert(slot);
        }

        // A fenced task stops before its successor starts, and whenever its node loses the majority. A writer to a
        // share may stop then too.
        if self.fenced.contains(&order.service) || writers::yields_share(core, order) {
            return Ok(());
        }

        let elsewhere = assigned.is_some_and(|assigned| *assigned != nodes[node].id);
        let block = core.plan().blocks.get(&nodes[node].id);
        let at_home = block.is_some_and(|block| order.addresses.iter().all(|address| block.contains(address)));
        // A stop for an update can move the slot to a node where it has failed, and so cause a rollback at once.
        let is_back = core.intent().service(&slot.0).is_some_and(|service| core.intent().verdict(service).is_back());
        let caused_rollback = is_back && core.plan().assignments.get(&slot) != assigned;
        if wanted && at_home && assigned == Some(&nodes[node].id) && !Exception::WatchRollback.when(caused_rollback) {
            let duplicate = |there: &&TaskOrder| (there.service, there.slot) == slot && there.id != order.id;
            return match nodes[node].containers.running().find(duplicate) {
                Some(_) => Ok(()),
                None => Err(format!("stops slot {} of {}, which is assigned to it", order.slot, order.service_name)),
            };
        }
        if !wanted || !elsewhere || !at_home {
            return self.moves.stops(at_us, nodes, node, order);
        }

        // The slot is assigned to another node, which waits for this task to exit.
        if writers::stops_first(core, &order.service) {
            return Ok(());
        }

        let others = nodes.iter().enumerate().filter(|(other, _)| *other != node);
        let mut running = others.flat_map(|(_, machine)| machine.containers.running());
        let runs = running.any(|there| (there.service, there.slot) == slot);
        // A node that knows that another node has restarted must not trust that node's earlier reports.
        let outdated = |other: NodeId, begun: u64| {
            core.membership().members().get(&other).is_some_and(|member| member.meta.epoch > begun)
        };
        let recent = |(other, (ended, begun)): (&NodeId, &(u64, u64))| {
            *other != nodes[node].id && at_us.saturating_sub(*ended) < SUCCESSOR_US && !outdated(*other, *begun)
        };
        let ran = self.slots.get(&slot).is_some_and(|ends| ends.iter().any(recent));

        // No successor will come if the slot has no attempts left, or if its new node is full.
        let mut past =
            assigned.and_then(|node| core.reports().of(node)).into_iter().flat_map(|report| &report.attempts);
        let over = past.any(|((service, number, _), past)| (*service, *number) == slot && past.is_over());
        let crowded = assigned.is_some_and(|node| room::is_reported_full(nodes, core, assignments, node));

        Assertion::WatchHandover.reach_if(!over && !crowded);
        if runs || Exception::WatchSuccessorExited.when(ran) || Exception::WatchNoSuccessor.when(over || crowded) {
            return Ok(());
        }
        Err(format!("stops slot {} of {} before a successor runs", order.slot, order.service_name))
    }

    /// Checks that a node starts with a higher incarnation than any that it may have sent before.
    pub(crate) fn started(&self, node: &Node) -> Result<(), String> {
        let now = node.daemon.as_ref().map_or(0, Daemon::incarnation);
        let sent = node.sent_incarnation;
        Assertion::WatchIncarnation.reach_if(sent > 0);
        if now > sent { Ok(()) } else { Err(format!("starts with incarnation {now}, but has already sent {sent}")) }
    }
}

/// Checks that the register of an acknowledged write is on its author's disk.
pub(crate) fn durable(core: &Cluster, disk: &Disk, key: &Key) -> Result<(), String> {
    for version in core.intent().versions(key) {
        let written = disk.records().iter().rev().any(|record| match Record::decode(record) {
            Ok(Record::Entry(entry)) => entry.version.dot == version.dot,
            Ok(
                Record::Start(_)
                | Record::Vector(_)
                | Record::Member(_)
                | Record::Collected(_)
                | Record::Gone(_)
                | Record::Attempts(..)
                | Record::Absence(_)
                | Record::ConfirmedOff(_)
                | Record::StoppedSlots(_),
            )
            | Err(_) => false,
        });
        Assertion::WatchDurable.reach();
        if !written {
            return Err(format!("acknowledged a write of {} that is not on its disk", key.name));
        }
    }
    Ok(())
}
