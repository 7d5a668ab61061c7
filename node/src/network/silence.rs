//! Uses the overlay's knowledge of silent hosts: it steers new connections away from them, and informs membership.
//!
//! See `docs/internals/design/0074-silent-hosts.md`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::membership::host_check::Silence;
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::{NodeId, Views};
use shoal_overlay::{Overlay, SilentPeers};
use tokio::sync::watch;

/// The number of nodes that check the host of a suspect. The other nodes follow the first that declares it down.
/// Checks from all nodes would add to the load of a suspect that is only busy.
const CHECKERS: usize = 8;

/// Lets the overlay check the hosts of new suspects. Returns the hosts whose silence is evidence of a failure.
pub fn watch_hosts(
    overlay: Arc<Overlay>,
    own: NodeId,
    mut views: watch::Receiver<Arc<Views>>,
) -> watch::Receiver<BTreeSet<NodeId>> {
    let (sender, receiver) = watch::channel(BTreeSet::new());
    let mut silent = overlay.silent_peers();
    let mut checked = BTreeSet::new();
    views.mark_changed();

    tokio::spawn(async move {
        loop {
            tokio::select! {
                changed = views.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let current = Arc::clone(&views.borrow_and_update());
                    checked = check_suspects(&overlay, &current, own, &checked);
                }
                Ok(()) = silent.changed() => {
                    let hosts = lasting(&silent.borrow_and_update());
                    if *sender.borrow() != hosts {
                        sender.send_replace(hosts);
                    }
                }
            }
        }
    });
    receiver
}

/// Requests a check for each of this node's suspects that is not in `checked`. Returns those suspects with their
/// incarnations.
fn check_suspects(
    overlay: &Overlay,
    views: &Views,
    own: NodeId,
    checked: &BTreeSet<(NodeId, u64)>,
) -> BTreeSet<(NodeId, u64)> {
    overlay.set_host_addresses(views.members.iter().map(|member| (member.id, member.meta.gossip)));

    let suspects = suspects_to_check(views, own);
    for (peer, _) in suspects.difference(checked) {
        overlay.check_host(*peer);
    }
    suspects
}

/// Returns the suspects of which this node is one of the first [`CHECKERS`] alive successors on the ring of ids.
fn suspects_to_check(views: &Views, own: NodeId) -> BTreeSet<(NodeId, u64)> {
    let mut predecessors: Vec<_> = views.members.iter().filter(|member| member.id != own).collect();
    predecessors.sort_by_key(|member| (member.id > own, Reverse(member.id)));

    let mut suspects = BTreeSet::new();
    let mut alive = 0;
    for member in predecessors {
        match member.state {
            MemberState::Suspect if alive < CHECKERS => {
                suspects.insert((member.id, member.incarnation));
            }
            MemberState::Alive => alive += 1,
            MemberState::Suspect | MemberState::Down | MemberState::Left => {}
        }
    }
    suspects
}

fn lasting(silent: &SilentPeers) -> BTreeSet<NodeId> {
    silent.iter().filter(|(_, silence)| **silence == Silence::Lasting).map(|(peer, _)| *peer).collect()
}

/// Returns the views with the tasks of silent nodes removed from the names. A service keeps its tasks if all of them
/// are on silent nodes.
pub fn without_silent_nodes(views: &Arc<Views>, silent: &SilentPeers) -> Arc<Views> {
    let blocks: Vec<&Block> = silent.keys().filter_map(|node| views.blocks.get(node)).collect();
    let is_reachable = |task: &Addresses| !blocks.iter().any(|block| block.contains(task.v6.into()));

    let mut reachable = Arc::clone(views);
    if !blocks.is_empty() {
        for tasks in Arc::make_mut(&mut reachable).names.services.values_mut() {
            if tasks.iter().any(is_reachable) {
                tasks.retain(is_reachable);
            }
        }
    }
    reachable
}

#[cfg(test)]
mod tests {
    use shoal_cluster::membership::member::Member;

    use super::*;

    #[test]
    fn silent_nodes_are_avoided_unless_no_task_remains() {
        let mut views = crate::testing::views();
        let nodes = [0, 1, 2].map(|number| views.members[number].id);
        let tasks = nodes.map(|node| views.blocks[&node].host(2));
        views.names.services = [("web".to_owned(), tasks.to_vec()), ("db".to_owned(), tasks[1..].to_vec())].into();

        let views = Arc::new(views);
        let without = |silent: &[NodeId]| {
            without_silent_nodes(&views, &silent.iter().map(|node| (*node, Silence::Brief)).collect())
        };
        assert!(Arc::ptr_eq(&without(&[]), &views));

        let one = without(&nodes[1..2]);
        assert_eq!(one.names.services["web"], [tasks[0], tasks[2]]);
        assert_eq!(one.names.services["db"], [tasks[2]]);
        assert_eq!(one.tasks, views.tasks, "open connections continue");

        let two = without(&nodes[1..]);
        assert_eq!(two.names.services["web"], [tasks[0]]);
        assert_eq!(two.names.services["db"], tasks[1..]);
    }

    #[test]
    fn each_suspect_is_checked_by_a_few_alive_nodes() {
        let mut views = crate::testing::views();
        let template = views.members[0].clone();
        let state = |number| match number {
            17 | 18 => MemberState::Suspect,
            1 => MemberState::Down,
            _ => MemberState::Alive,
        };
        views.members = (0..20)
            .map(|number| Member { id: NodeId([number; 32]), state: state(number), ..template.clone() })
            .collect();

        let checks = |own: &u8| {
            suspects_to_check(&views, NodeId([*own; 32])).contains(&(NodeId([17; 32]), template.incarnation))
        };
        let checkers: Vec<u8> = (0..20).filter(|own| state(*own) == MemberState::Alive).filter(checks).collect();
        assert_eq!(checkers, [0, 2, 3, 4, 5, 6, 7, 19]);
    }

    #[test]
    fn brief_silence_is_no_evidence() {
        let silent = [(NodeId([1; 32]), Silence::Brief), (NodeId([2; 32]), Silence::Lasting)].into();
        assert_eq!(lasting(&silent), [NodeId([2; 32])].into());
    }
}
