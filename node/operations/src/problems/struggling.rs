//! Finds the nodes that are up but do not work properly, and the problems that they explain.
//!
//! A hung disk and repeated returns are always reported. A shortage of memory or processor time is reported only
//! together with its effects, because a busy node that serves its clients needs no attention.

use std::collections::{BTreeMap, BTreeSet};

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::reports::task::{End, TaskState};
use shoal_cluster::{NodeId, Views};

use super::clients::failure_of_task;
use super::effects::{ProblemKey, key};
use super::{Fix, problem, reporters, slots};
use crate::describe::names::node_name;
use crate::describe::tasks;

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
fn is_flapping(views: &Views, node: &NodeId) -> bool {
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

/// Returns a map from effects to their causes, and adds the shortages that have effects to the problems.
pub(super) fn explain(views: &Views, problems: &mut Vec<Problem>) -> BTreeMap<ProblemKey, ProblemKey> {
    let mut causes = BTreeMap::new();
    let mut shortages = Vec::new();
    let known = problems.iter().filter(|problem| problem.kind == ProblemKind::NodeStruggling);
    let mut struggling: BTreeSet<String> = known.map(|problem| problem.subject.clone()).collect();

    for effect in problems.iter() {
        let Some(node) = troubled_node(views, effect) else { continue };
        let name = node_name(views, &node);
        // A bad link fails no health check, and a node that has flapped may now be down for good.
        if is_flapping(views, &node) && effect.kind != ProblemKind::RouteFailing {
            continue;
        }

        if !struggling.contains(&name) {
            let Some(resource) = shortage(views, &node, effect.kind) else { continue };
            shortages.push(describe(&name, resource));
            struggling.insert(name.clone());
        }
        causes.insert(key(effect), (ProblemKind::NodeStruggling, name));
    }

    problems.append(&mut shortages);
    causes
}

fn shortage(views: &Views, node: &NodeId, effect: ProblemKind) -> Option<Resource> {
    let has = |symptom| views.symptoms.get(node).is_some_and(|symptoms| symptoms.contains_key(&symptom));
    if effect == ProblemKind::OutOfMemory || has(Symptom::MemoryPressure) {
        Some(Resource::Memory)
    } else if has(Symptom::CpuPressure) {
        Some(Resource::Cpu)
    } else {
        None
    }
}

/// Returns the node of a problem, if the problem affects no other node and a slow or full node can cause it.
fn troubled_node(views: &Views, problem: &Problem) -> Option<NodeId> {
    let kind = problem.kind;
    if kind == ProblemKind::NodeDown {
        let mut down = views.listed().filter(|member| !member.state.is_up());
        return down.find(|member| member.meta.name.as_str() == problem.subject).map(|member| member.id);
    }

    let service = views.services.named(&problem.subject)?;
    let running = views.tasks_of(&service.id).iter().filter(|it| it.reachable && it.report.state == TaskState::Running);
    // A task that exits by itself or cannot be created has a reason of its own. Every revision counts, because a slot
    // can still run the previous revision during an update.
    let is_slow = |slot: u32| {
        let mut reports = views.tasks_of(&service.id).iter().map(|task| &task.report);
        let exit = reports.find(|it| it.slot == slot && matches!(it.state, TaskState::Failed | TaskState::Complete));
        exit.is_none_or(|it| it.end() == Some(End::Unhealthy))
    };

    let mut nodes = BTreeSet::new();
    match kind {
        ProblemKind::OutOfMemory => {
            for (node, _) in reporters(views, Symptom::OomKills(service.id)) {
                if slots::reached_limit(views, service, node).is_some() {
                    return None;
                }
                nodes.insert(*node);
            }
        }
        ProblemKind::CrashLoop if tasks::numbers(views, service).into_iter().all(is_slow) => {
            nodes.extend(reporters(views, Symptom::Crashes(service.id)).map(|(node, _)| *node));
        }
        ProblemKind::ServiceDegraded => {
            let served: BTreeSet<u32> = running.map(|task| task.report.slot).collect();
            for slot in tasks::numbers(views, service).into_iter().filter(|slot| !served.contains(slot)) {
                // A slot that its node holds back, for example without a majority, has a reason of its own too.
                if !is_slow(slot) || views.waits.contains_key(&(service.id, slot)) {
                    return None;
                }
                nodes.insert(*views.assignments.get(&(service.id, slot))?);
            }
        }
        ProblemKind::RouteFailing | ProblemKind::PortNotListening | ProblemKind::JobSlow => {
            nodes.extend(running.clone().filter(|task| failure_of_task(views, task).is_some()).map(|task| task.node));
            if nodes.is_empty() && kind != ProblemKind::PortNotListening {
                nodes.extend(running.map(|task| task.node));
            }
        }
        _ => {}
    }

    if nodes.len() == 1 { nodes.pop_first() } else { None }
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
