//! Finds the problems of a node that is cut off from its cluster.

use std::collections::BTreeSet;

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::reports::standing::Standing;
use shoal_cluster::{CommandError, Views};
use shoal_engine::driver::commands::out_of_date;

use super::{Fix, problem};
use crate::cluster::NodeInfo;
use crate::describe::names::service_name;

const SUBJECT: &str = "cluster";
/// The time after startup before the node reports that no other member responds.
const SEARCH_MS: u64 = 20_000;

/// Returns the problem that only the asked node can know, because it cannot tell the others.
pub(super) fn of_own_node(views: &Views, about: &NodeInfo, now_ms: u64) -> Option<Problem> {
    let name = about.name.as_str();
    if views.removed.contains_key(&about.id) {
        let summary = format!("Node {name} was removed from the cluster");
        let fix = Fix::new("Leave the cluster, so that the machine can join again:", "shoal leave");
        return Some(problem(ProblemKind::NodeRemoved, name, &summary, &CommandError::Removed.to_string(), fix));
    }

    if views.is_recovering {
        let summary = format!("The cluster state on node {name} is damaged");
        let cause = "the node starts and stops no tasks until another node has sent it the state";
        let advice = "Start the other managers, or restore a backup. Otherwise continue with the readable part:";
        return Some(problem(ProblemKind::StateDamaged, name, &summary, cause, Fix::new(advice, "shoal node salvage")));
    }

    if views.standing == Standing::TakenOver {
        return None;
    }

    let mut causes = Vec::from_iter(out_of_date(views.standing));
    let mut jobs = views.services.iter().filter(|job| job.scheduled.is_some());
    if views.standing.is_isolated() && jobs.any(|job| !job.spec.runs_on_both_sides()) {
        causes.push("scheduled jobs wait if the missing nodes could run them".to_owned());
    }
    if now_ms.saturating_sub(about.started_ms) >= SEARCH_MS {
        causes.extend(unanswered(views, about));
    }
    if causes.is_empty() {
        return None;
    }

    let fix = if views.standing.is_isolated() {
        fail_over()
    } else {
        Fix::new("Start the missing nodes, or remove them. List them:", "shoal node ls")
    };
    let summary = format!("Node {name} cannot reach most of the cluster");
    Some(problem(ProblemKind::NoMajority, SUBJECT, &summary, &causes.join("; "), fix))
}

/// Explains that no other member responds, which happens when all machines restart with new addresses.
fn unanswered(views: &Views, about: &NodeInfo) -> Option<String> {
    let others = views.members.iter().filter(|member| member.id != about.id && !views.removed.contains_key(&member.id));
    let count = others.clone().count();
    if count == 0 || others.clone().any(|member| member.state != MemberState::Down) {
        return None;
    }

    Some(format!(
        "none of the other members ({count}) answers at its last address. If their addresses have changed, restart \
         this node with one of the new addresses: shoal up --seed ADDRESS:7946 (for the system service, set \
         SHOAL_SEED=ADDRESS:7946 in /etc/default/shoal)"
    ))
}

pub(super) fn failover_waiting(views: &Views) -> Option<Problem> {
    let waiting = views.failovers.values().flat_map(|failover| &failover.waiting);
    let names: BTreeSet<String> = waiting.map(|id| service_name(views, id)).collect();
    if names.is_empty() {
        return None;
    }

    let cause = format!("tasks of {} wait for a failover", Vec::from_iter(names).join(", "));
    let summary = "The tasks of missing nodes are not replaced yet";
    Some(problem(ProblemKind::FailoverWaiting, SUBJECT, summary, &cause, fail_over()))
}

fn fail_over() -> Fix {
    Fix::new("Check the network. If the missing nodes are off, take over their work:", "shoal failover now")
}
