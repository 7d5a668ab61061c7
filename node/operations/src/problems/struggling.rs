//! Finds the nodes that are up but do not work properly.
//!
//! A hung disk and repeated returns are always reported. A shortage of memory or processor time is reported only
//! together with its effects, because a busy node that serves its clients needs no attention.

use std::collections::BTreeSet;

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::{NodeId, Views};

use super::{Fix, problem};
use crate::describe::names::node_name;

#[derive(Clone, Copy)]
enum Resource {
    Disk,
    Connection,
    Memory,
    Cpu,
}

/// Returns the problems of the nodes whose disks hang, or that keep going down and returning.
pub(super) fn nodes(views: &Views, stalled_disks: &BTreeSet<NodeId>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for member in views.listed().filter(|member| !views.removed.contains_key(&member.id)) {
        if stalled_disks.contains(&member.id) {
            problems.push(describe(member.meta.name.as_str(), Resource::Disk));
        } else if is_flapping(views, &member.id) {
            problems.push(describe(member.meta.name.as_str(), Resource::Connection));
        }
    }
    problems
}

/// A node with a bad link sees all other nodes flap, so most of the other nodes must agree.
pub(super) fn is_flapping(views: &Views, node: &NodeId) -> bool {
    let witnesses = views.failovers.iter().filter(|(_, failover)| failover.flapping.contains(node)).count();
    // Nodes that are down count too. Otherwise the node with the bad link is a majority whenever it is cut off.
    let others = views.listed().filter(|member| member.id != *node && !views.removed.contains_key(&member.id));
    2 * witnesses > others.count()
}

fn describe(node: &str, resource: Resource) -> Problem {
    let (summary, cause, fix) = match resource {
        Resource::Disk => (
            format!("The disk of node {node} does not respond"),
            "A write to the data directory has not finished for more than 20 seconds. Until it does, the \
             DNS names and published ports of that node can point to old tasks.",
            Fix::new(format!("Check the disk or its storage server. Read the kernel's messages on {node}:"), "dmesg"),
        ),
        Resource::Connection => (
            format!("Node {node} keeps going down and returning"),
            "It has gone down at least three times within minutes, so its tasks are replaced only after 15 seconds.",
            Fix::new(
                "Unless you have restarted it, check its network and its power, and move its tasks until then:",
                format!("shoal node drain {node}"),
            ),
        ),
        Resource::Memory => (
            format!("Node {node} is short of memory"),
            "Its tasks wait for memory or are OOM killed, because together they need more than the node has.",
            Fix::free_memory(),
        ),
        Resource::Cpu => (
            format!("Node {node} is short of processor time"),
            "Ten or more processes wait for each CPU.",
            Fix::new("Add CPUs or limit the busiest tasks. Show their usage:", "shoal stats --all"),
        ),
    };
    problem(ProblemKind::NodeStruggling, node, &summary, cause, fix)
}

/// Returns the problem of a node whose shortage of memory or processor time would explain an effect.
pub(super) fn shortage(views: &Views, node: &NodeId, effect: ProblemKind) -> Option<Problem> {
    let has = |symptom| views.symptoms.get(node).is_some_and(|symptoms| symptoms.contains_key(&symptom));
    let resource = if effect == ProblemKind::OutOfMemory || has(Symptom::MemoryPressure) {
        Resource::Memory
    } else if has(Symptom::CpuPressure) {
        Resource::Cpu
    } else {
        return None;
    };
    Some(describe(&node_name(views, node), resource))
}

#[cfg(test)]
mod tests {
    use shoal_cluster::membership::member::MemberState;
    use shoal_cluster::reports::standing::Failover;
    use shoal_engine::testing::cluster::node;

    use super::*;

    #[test]
    fn cut_off_node_does_not_blame_the_others() {
        let mut views = shoal_engine::testing::views();
        views.members[1].state = MemberState::Down;
        views.failovers = [(node(1), Failover { flapping: [node(2), node(3)].into(), ..Failover::default() })].into();
        assert_eq!(nodes(&views, &BTreeSet::new()), []);
    }
}
