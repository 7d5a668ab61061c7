//! Promise 4: every slot of a job completes once it can, and only slots that really completed are recorded.
//!
//! In a healed world, every assigned slot of a job has completed. A node never starts a slot that it knows to be
//! complete. A slot also does not complete twice if the second task starts well after the first task ran, except in
//! these cases, which the report counts:
//!
//! - A fault may have hidden the first task ([`Step::may_hide_reports`]), and the second task started before the
//!   reports could spread after the heal.
//! - The daemon that ran the first task has died since, and may not have reported the task.
//! - The job has run another revision since. A concurrent write won, which discards earlier completions.
//! - The job was removed since, which deletes its completions, and a concurrent write has brought it back.

use std::collections::BTreeMap;

use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::Kind;
use shoal_cluster::{Cluster, ServiceId, TaskOrder};

use super::assertions::Assertion;
use super::exceptions::Exception;
use super::replicas;
use crate::containers::Container;
use crate::node::Node;
#[cfg(doc)]
use crate::step::Step;
use crate::workload;
use crate::world::World;

/// The longest time that a report needs to reach all nodes when there are no faults.
pub(crate) const PROPAGATION_US: u64 = 5_000_000;

/// The first task that exited with code 0, for each service, revision and slot.
#[derive(Clone, Debug, Default)]
pub(crate) struct Done(BTreeMap<(ServiceId, u64, u32), First>);

/// The first task that completed a slot.
#[derive(Clone, Copy, Debug)]
struct First {
    node: usize,
    /// The node's start counter at that time.
    run: u64,
    /// When the task started running.
    since_us: u64,
    /// Whether a node has deleted completions of the job since then, because the job was removed.
    is_forgotten: bool,
}

/// Classifies a completed task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Work {
    /// The slot had not completed before.
    New,
    /// The slot had completed before, but the node could not know that.
    Again,
    /// The slot had completed before, and the node should have known that.
    Twice,
}

impl Done {
    /// Returns `true` if any task of this revision has completed.
    pub(super) fn has_any(&self, service: ServiceId, revision: u64) -> bool {
        self.0.range((service, revision, 0)..=(service, revision, u32::MAX)).next().is_some()
    }

    /// Records which completions a node deletes with these entries because their job was removed.
    pub(crate) fn stored(&mut self, node: &Node, entries: &[Entry]) {
        for Entry { key, version } in entries {
            let is_own_deletion = version.value.is_none() && version.dot.actor.node == node.id;
            if !is_own_deletion || key.kind() != Some(Kind::Completions) {
                continue;
            }

            let Some((job, _)) = key.completions_of() else { continue };
            if node.core().is_none_or(|core| core.intent().service(&job).is_none()) {
                for (_, first) in self.0.range_mut((job, 0, 0)..=(job, u64::MAX, u32::MAX)) {
                    first.is_forgotten = true;
                }
            }
        }
    }

    /// Records that a task of a job has completed. `is_excused` means that a fault may have hidden an earlier task.
    pub(crate) fn add(&mut self, nodes: &[Node], node: usize, container: &Container, is_excused: bool) -> Work {
        let order = &container.order;
        let since_us = container.since_us.unwrap_or(container.ordered_us);
        let first = First { node, run: nodes[node].run, since_us, is_forgotten: false };
        let key = (order.service, order.revision, order.slot);
        let Some(first) = self.0.get(&key).copied() else {
            self.0.insert(key, first);
            return Work::New;
        };

        let died = nodes[first.node].run != first.run;
        let of_job = self.0.range((order.service, 0, 0)..=(order.service, u64::MAX, u32::MAX));
        let went_back = of_job
            .into_iter()
            .any(|((_, revision, _), other)| *revision != order.revision && other.since_us > first.since_us);
        let is_concurrent = container.ordered_us <= first.since_us + PROPAGATION_US;
        if Exception::JobsConcurrent.when(is_concurrent)
            || Exception::JobsRepeated.when(is_excused || died || went_back || first.is_forgotten)
        {
            Work::Again
        } else {
            Work::Twice
        }
    }
}

/// Checks that a node does not start a slot that it knows to be complete.
pub(super) fn starts(core: &Cluster, order: &TaskOrder) -> Result<(), String> {
    let service = core.intent().service(&order.service).filter(|service| service.revision == order.revision);
    Assertion::JobsStarted.reach_if(service.is_some_and(|service| service.spec.mode.is_job()));
    if service.is_some_and(|service| core.intent().is_completed(service, order.slot)) {
        return Err(format!("starts slot {} of {}, which has already completed", order.slot, order.service_name));
    }
    if service.is_some_and(|service| service.spec.mode.is_job() && core.intent().is_held_over(service)) {
        return Err(format!("starts slot {} of {}, which was revoked", order.slot, order.service_name));
    }
    Ok(())
}

/// Compares the recorded completions with the real completions, and checks that no assigned slot still waits.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Err("no node is up".to_owned()) };
    let crowded = replicas::crowded(&world.nodes, core);

    for job in core.intent().jobs() {
        let name = &job.spec.name;
        let done = core.intent().completed(job);
        let really = |slot: u32| world.watch.done.0.contains_key(&(job.id, job.revision, slot));
        if !Exception::JobsGlobal.when(job.spec.mode.is_global()) {
            for slot in (0..job.spec.replicas).filter(|slot| done.contains(*slot)) {
                Assertion::JobsCompleted.reach();
                if !really(slot) {
                    return Err(format!("slot {slot} of {name} is recorded as complete but never completed"));
                }
            }
        }
        if Exception::NoMajority.when(job.spec.is_fenced() && !core.membership().has_majority()) {
            continue;
        }

        // A slot may wait for room that a task of an unassigned slot still occupies.
        let mut waiting = core.plan().assignments.slots(&job.id).filter(|(_, node)| !crowded.contains(node));
        if let Some((slot, _)) = waiting.next()
            && !Exception::JobsFlawed.when(workload::is_flawed(core, &job.spec.task))
        {
            return Err(format!("slot {slot} of {name} is assigned but has not completed"));
        }
    }

    Ok(())
}
