//! Says which node, if any, is to blame for the slots of a service that do not work.

use std::collections::BTreeSet;

use shoal_api::problems::ProblemKind;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::plan::host_paths::PathObstacle;
use shoal_cluster::plan::placement::{Amounts, NodeInput};
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::reports::task::{End, TaskState};
use shoal_cluster::{NodeId, Views};

use super::clients::failure_of_task;
use super::{reporters, slots};
use crate::status::{Cause, ServiceStatus, SlotStatus};

/// Returns one of the nodes that are `down`, if they explain every slot of a service that has no working task.
pub(super) fn missing_node(status: &ServiceStatus<'_>, down: &BTreeSet<NodeId>) -> Option<NodeId> {
    let ServiceStatus { views, service, .. } = *status;
    let only_eligible = only_eligible(views, service, down);

    let mut found = None;
    for slot in status.missing() {
        let last_node = slot.tasks.iter().map(|task| task.node).find(|node| down.contains(node));
        let node = match slot.cause()? {
            _ if slot.is_over() => None,
            Cause::NoNode(_) | Cause::Volume { .. } => {
                let claims = views.claims().of_slot(service, &service.spec.task, slot.number);
                let holder = claims.into_iter().map(|(_, node)| node).find(|node| down.contains(node));
                holder.or(last_node).or(only_eligible)
            }
            Cause::HostPath(Some(wait)) => match wait.reason {
                PathObstacle::Unclaimed(holder) if down.contains(&holder) => Some(holder),
                _ => None,
            },
            Cause::Failover(_) => last_node.or_else(|| only(down)),
            // Fenced tasks and writers to shares wait until the old task must have stopped.
            Cause::Unreported | Cause::Agent(_) | Cause::HostPath(None) => last_node,
            // The new node has tried to start the slot, so something else is wrong.
            Cause::Stopping
            | Cause::Preparing(_)
            | Cause::Starting(_)
            | Cause::Overdue(_)
            | Cause::CrashLoop(_)
            | Cause::Exited(_) => None,
        };
        found = found.or(Some(node?));
    }
    found
}

/// Returns the node of a problem, if the problem affects no other node and a slow or full node can cause it.
pub(super) fn slow_node(status: &ServiceStatus<'_>, kind: ProblemKind) -> Option<NodeId> {
    let ServiceStatus { views, service, .. } = *status;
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
        ProblemKind::CrashLoop if status.slots.iter().all(may_be_slow) => {
            nodes.extend(reporters(views, Symptom::Crashes(service.id)).map(|(node, _)| *node));
        }
        ProblemKind::ServiceDegraded if status.missing().all(may_be_slow) => {
            nodes.extend(status.missing().filter_map(|slot| slot.node));
        }
        ProblemKind::RouteFailing | ProblemKind::PortNotListening | ProblemKind::JobSlow => {
            let serving = status.slots.iter().filter_map(|slot| slot.serving);
            nodes.extend(serving.clone().filter(|task| failure_of_task(views, task).is_some()).map(|task| task.node));
            if nodes.is_empty() && kind != ProblemKind::PortNotListening {
                nodes.extend(serving.map(|task| task.node));
            }
        }
        _ => {}
    }
    only(&nodes)
}

/// Returns `false` if a slot is held back, or if its last task has exited by itself or could not be created.
fn may_be_slow(slot: &SlotStatus<'_>) -> bool {
    // Every version counts, because a slot can still run the previous version during an update.
    let exit = slot.tasks.iter().find(|task| matches!(task.report.state, TaskState::Failed | TaskState::Complete));
    let is_held_back = matches!(
        slot.cause(),
        Some(Cause::NoNode(_) | Cause::Volume { .. } | Cause::HostPath(_) | Cause::Failover(_) | Cause::Agent(_))
    );
    !is_held_back && exit.is_none_or(|task| task.report.end() == Some(End::Unhealthy))
}

/// Returns `true` if a task starts and then fails, so that no obstacle on a host explains the whole service.
pub(super) fn fails_after_start(status: &ServiceStatus<'_>) -> bool {
    status.slots.iter().filter_map(|slot| slot.last_exit).any(|task| {
        matches!(task.report.end(), Some(End::Exited | End::ServerStopped | End::Unhealthy))
            && task.report.outcome() == TaskState::Failed
    })
}

pub(super) fn only(nodes: &BTreeSet<NodeId>) -> Option<NodeId> {
    if nodes.len() == 1 { nodes.first().copied() } else { None }
}

/// Returns a node that is down and meets the constraints of a service, if no node that is up meets them.
fn only_eligible(views: &Views, service: &Service, down: &BTreeSet<NodeId>) -> Option<NodeId> {
    if views.listed().any(|member| member.state.is_up() && !is_ruled_out(views, service, &member.id)) {
        return None;
    }
    down.iter().copied().find(|node| !is_ruled_out(views, service, node))
}

/// Returns `true` if the constraints that the operator has written exclude a node, which may be down.
fn is_ruled_out(views: &Views, service: &Service, id: &NodeId) -> bool {
    let Some(member) = views.member(id) else { return false };
    let node = NodeInput {
        id: *id,
        hostname: member.meta.name.to_string(),
        manager: views.is_manager(id),
        os: member.meta.os.clone(),
        architecture: member.meta.architecture.clone(),
        labels: views.nodes.get(id).map_or_default(|node| node.spec.labels.clone()),
        engine_labels: member.meta.labels.clone(),
        capacity: Amounts::default(),
        active: true,
    };

    let spec = &service.spec;
    !spec.placement.constraints.iter().all(|constraint| node.meets(constraint))
}
