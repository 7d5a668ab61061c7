//! Determines whether a cluster has a manager, and whether it keeps one when a node leaves.

use futures::StreamExt;
use shoal_cluster::reports::standing::Standing;
use shoal_cluster::{NodeId, Views};
use shoal_engine::monitoring::queries::{Queries, Query};

/// The reason why a manager may leave only with `--force`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaveRisk {
    #[error(
        "no other node of this cluster is up: leaving could lose its services, secrets and configs. Start another node"
    )]
    LastNode,
    #[error(
        "this node is the last manager that is up: without a manager, nobody can change the cluster again. Start \
         another manager or promote a node with `shoal node promote`"
    )]
    LastManager,
    /// Members count as up after a start, although they may have left in the meantime.
    #[error(
        "this manager has not caught up with the cluster, and may be its last manager. Wait or start the other nodes"
    )]
    Unsynced,
    #[error("no other manager has confirmed that it stays, so the cluster could be left without a manager. Try again")]
    Unconfirmed,
}

/// Returns the reason why the cluster may be left without a manager if the node `own` leaves now.
pub fn leave_risk(views: &Views, own: &NodeId) -> Option<LeaveRisk> {
    if !views.is_manager(own) {
        return None;
    }

    let others = views.members.iter().filter(|member| member.id != *own && member.state.is_up());
    if others.clone().next().is_none() {
        return Some(LeaveRisk::LastNode);
    }
    // A manager that is handing over its tasks may be leaving for good as well, and be relying on this node.
    if !others.filter(|member| !member.meta.leaving).any(|member| views.is_manager(&member.id)) {
        return Some(LeaveRisk::LastManager);
    }
    (views.standing == Standing::Unsynced).then_some(LeaveRisk::Unsynced)
}

/// Asks the other managers whether one of them stays. They may have been told to leave at the same moment.
///
/// The caller must hold [`Queries::leaving`]. Of two managers that both do, at least one then sees the other's lock.
pub async fn confirm_leave(views: &Views, queries: &Queries) -> Result<(), LeaveRisk> {
    if !views.is_manager(&queries.own) {
        return Ok(());
    }

    let others = views.members.iter().filter(|member| member.id != queries.own && views.is_manager(&member.id));
    let asked = others.map(|member| (member.id, Query::Stays)).collect();

    let answers = queries.ask_each::<bool>(asked);
    let is_confirmed = answers.any(|(_, stays)| std::future::ready(stays == Ok(true))).await;
    is_confirmed.ok_or(LeaveRisk::Unconfirmed)
}

/// Returns `true` if any member is a manager, even if it is down.
pub fn has_manager(views: &Views) -> bool {
    views.members.iter().any(|member| views.is_manager(&member.id))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_cluster::membership::member::{MemberState, Role};
    use shoal_engine::testing::cluster::{node, views};

    use super::*;

    /// Node 2 is the other manager that is up, and the manager node 3 is down.
    fn risk(edit: impl FnOnce(&mut Views)) -> Option<LeaveRisk> {
        let mut views = views();
        edit(&mut views);
        leave_risk(&views, &node(1))
    }

    #[test]
    fn manager_needs_another_manager_that_stays() {
        let last = Some(LeaveRisk::LastManager);
        assert_eq!(risk(|_| {}), None);
        assert_eq!(risk(|views| Arc::make_mut(&mut views.members[1].meta).role = Role::Worker), last);
        assert_eq!(risk(|views| Arc::make_mut(&mut views.members[1].meta).leaving = true), last);
        assert_eq!(risk(|views| views.removed = [(node(2), node(1))].into()), last);
        assert_eq!(risk(|views| views.members[1].state = MemberState::Left), Some(LeaveRisk::LastNode));
        assert_eq!(risk(|views| views.standing = Standing::Unsynced), Some(LeaveRisk::Unsynced));
    }

    #[test]
    fn workers_and_removed_nodes_may_always_leave() {
        let mut views = views();
        views.members.truncate(1);
        views.removed.insert(node(1), node(2));
        assert_eq!(leave_risk(&views, &node(1)), None);

        views.removed.clear();
        Arc::make_mut(&mut views.members[0].meta).role = Role::Worker;
        assert_eq!(leave_risk(&views, &node(1)), None);
    }
}
