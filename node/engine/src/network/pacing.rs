//! Decides how soon a change of the views must be applied to the network.
//!
//! Every node learns of every step of every task, so the rate of changes grows with the cluster. Most of these changes
//! can wait: a service that has tasks loses nothing if one more task gets its first client a little later. Such
//! changes are applied together. See `docs/internals/replication.md#work-per-change`.

use std::sync::Arc;
use std::time::Instant;

use shoal_cluster::address::Addresses;
use shoal_cluster::membership::member::{Member, MemberState, NodeMeta};
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, ServiceId, Views};
use tokio::sync::watch;
use tokio::time::sleep_until;

use crate::driver::batching::{isolates, only_adds_backends, pause};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Urgency {
    /// The network does not depend on the change.
    None,
    Later,
    Now,
}

/// Waits until the views must be applied again. `applied` are the views that were last applied, at `applied_at`.
///
/// Returns an error if the channel is closed.
pub(super) async fn changed(
    views: &mut watch::Receiver<Arc<Views>>,
    own: &NodeId,
    applied: &Views,
    applied_at: Instant,
) -> Result<(), watch::error::RecvError> {
    let due = applied_at + pause(applied.members.len());
    let mut is_pending = false;

    loop {
        tokio::select! {
            changed = views.changed() => changed?,
            () = sleep_until(due.into()), if is_pending => return Ok(()),
        }

        let next = Arc::clone(&views.borrow_and_update());
        match urgency(own, applied, &next) {
            Urgency::None => {}
            Urgency::Later if Instant::now() < due => is_pending = true,
            Urgency::Later | Urgency::Now => return Ok(()),
        }
    }
}

fn urgency(own: &NodeId, applied: &Views, next: &Views) -> Urgency {
    // The digest covers the services, the networks, the published ports, the removed nodes and the trust settings.
    let is_same_cluster = applied.agreement.intent == next.agreement.intent
        && applied.settled == next.settled
        && applied.members.iter().map(network_state).eq(next.members.iter().map(network_state))
        && applied.blocks == next.blocks
        && applied.routes == next.routes
        && applied.containers == next.containers
        && applied.host_addresses == next.host_addresses;
    if !is_same_cluster {
        return Urgency::Now;
    }
    if applied.tasks == next.tasks && applied.names == next.names && applied.listening == next.listening {
        return Urgency::None;
    }

    // A local task cannot start before the rules cover it.
    let is_local = |task: &&TaskView| task.node == *own;
    let local = [applied, next].map(|views| {
        let tasks = views.tasks.iter().filter(is_local);
        tasks.map(|task| (task, views.listening.get(&task.report.id))).collect::<Vec<_>>()
    });

    let can_wait = local[0] == local[1]
        && only_adds_backends(&applied.names, &next.names)
        && (!isolates(own, next) || live_addresses(applied).eq(live_addresses(next)));
    if can_wait { Urgency::Later } else { Urgency::Now }
}

/// Returns the parts of a member that the network uses. A suspect keeps its traffic, and a busy cluster has many.
fn network_state(member: &Member) -> (NodeId, MemberState, &Arc<NodeMeta>) {
    let state = if member.state.is_up() { MemberState::Alive } else { member.state };
    (member.id, state, &member.meta)
}

fn live_addresses(views: &Views) -> impl Iterator<Item = (ServiceId, Addresses)> {
    let live = views.tasks.iter().filter(|task| !task.report.state.is_final());
    live.map(|task| (task.report.service, task.report.addresses))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use shoal_cluster::TaskId;
    use shoal_cluster::reports::task::TaskState;

    use super::*;
    use crate::driver::batching::UNPACED_MEMBERS_MAX;

    type Change = fn(&mut Views);

    fn address(views: &Views, host: u8) -> Addresses {
        views.blocks[&views.members[1].id].host(host)
    }

    fn names(views: &mut Views, service: &str, hosts: &[u8]) {
        let addresses = hosts.iter().map(|host| address(views, *host)).collect();
        Arc::make_mut(&mut views.names).services.insert(service.to_owned(), addresses);
    }

    fn add_remote_task(views: &mut Views) {
        let mut task = views.tasks[2].clone();
        task.report.id = TaskId([9; 16]);
        task.report.addresses = address(views, 9);
        views.tasks.to_mut().push(task);
    }

    fn views() -> Views {
        let mut views = crate::testing::views();
        names(&mut views, "db", &[]);
        names(&mut views, "web", &[2, 4]);
        views
    }

    fn urgency_of(applied: &Views, change: Change) -> Urgency {
        let mut next = applied.clone();
        change(&mut next);
        urgency(&applied.members[0].id, applied, &next)
    }

    #[test]
    fn only_additions_on_other_nodes_can_wait() {
        let cases: [(&str, Change, Urgency); 14] = [
            ("an anti-entropy round", |views| views.agreement.peers.clear(), Urgency::None),
            ("a remote task", add_remote_task, Urgency::Later),
            ("one more backend", |views| names(views, "web", &[2, 3, 4]), Urgency::Later),
            ("the first backend", |views| names(views, "db", &[5]), Urgency::Now),
            ("a lost backend", |views| names(views, "web", &[4]), Urgency::Now),
            ("a replaced backend", |views| names(views, "web", &[2, 3, 5]), Urgency::Now),
            ("a local task", |views| views.tasks[1].report.state = TaskState::Stopping, Urgency::Now),
            (
                "local ports",
                |views| Arc::make_mut(&mut views.listening).extend([(TaskId([2; 16]), Default::default())]),
                Urgency::Now,
            ),
            ("a command", |views| views.agreement.intent = [2; 32], Urgency::Now),
            ("a suspicion", |views| views.members[0].state = MemberState::Suspect, Urgency::None),
            ("a refutation", |views| views.members[0].incarnation += 1, Urgency::None),
            ("a failure", |views| views.members[0].state = MemberState::Down, Urgency::Now),
            ("a new address", |views| Arc::make_mut(&mut views.members[1].meta).gossip.set_port(1), Urgency::Now),
            ("the end of settling", |views| views.settled = false, Urgency::Now),
        ];
        for (case, change, expected) in cases {
            assert_eq!(urgency_of(&views(), change), expected, "{case}");
        }
    }

    #[test]
    fn isolation_never_waits() {
        let mut with_network = views();
        Arc::make_mut(&mut with_network.names)
            .networks
            .insert("db".to_owned(), [("vault".to_owned(), Default::default())].into());
        assert_eq!(urgency_of(&with_network, add_remote_task), Urgency::Now);
        assert_eq!(urgency_of(&with_network, |views| names(views, "web", &[2, 3, 4])), Urgency::Later);

        let mut with_removed_service = views();
        with_removed_service.services.retain(|_| false);
        assert_eq!(urgency_of(&with_removed_service, add_remote_task), Urgency::Now);
    }

    #[tokio::test]
    async fn change_waits_for_the_pause_or_an_urgent_change() {
        let mut applied = views();
        applied.members.resize(UNPACED_MEMBERS_MAX + 1, applied.members[0].clone());
        let own = applied.members[0].id;
        let (sender, mut receiver) = watch::channel(Arc::new(applied.clone()));
        let change = |change: Change| sender.send_modify(|views| change(Arc::make_mut(views)));

        change(add_remote_task);
        changed(&mut receiver, &own, &applied, Instant::now()).await.unwrap();

        let far_ahead = Instant::now() + Duration::from_hours(1);
        let mut waiting = std::pin::pin!(changed(&mut receiver, &own, &applied, far_ahead));
        change(add_remote_task);
        assert!((&mut waiting).now_or_never().is_none());
        change(|views| names(views, "web", &[4]));
        assert!(waiting.now_or_never().is_some());
    }
}
