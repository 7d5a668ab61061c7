//! Uses the overlay's knowledge of silent hosts: it steers new connections away from them, and informs membership.
//!
//! See `docs/internals/membership.md#silent-hosts`.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::membership::host_check::Silence;
use shoal_cluster::{NodeId, Views};
use shoal_overlay::{Overlay, SilentPeers};
use shoal_sys::supervisor;
use tokio::sync::watch;

use crate::driver::suspects;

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

    supervisor::spawn("silent-hosts", async move {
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

    let suspects = suspects::to_check(views.members.iter(), own);
    for (peer, _) in suspects.difference(checked) {
        overlay.check_host(*peer);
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
        for tasks in Arc::make_mut(&mut Arc::make_mut(&mut reachable).names).services.values_mut() {
            if tasks.iter().any(is_reachable) {
                tasks.retain(is_reachable);
            }
        }
    }
    reachable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_nodes_are_avoided_unless_no_task_remains() {
        let mut views = crate::testing::views();
        let nodes = [0, 1, 2].map(|number| views.members[number].id);
        let tasks = nodes.map(|node| views.blocks[&node].host(2));
        Arc::make_mut(&mut views.names).services =
            [("web".to_owned(), tasks.to_vec()), ("db".to_owned(), tasks[1..].to_vec())].into();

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
    fn brief_silence_is_no_evidence() {
        let silent = [(NodeId([1; 32]), Silence::Brief), (NodeId([2; 32]), Silence::Lasting)].into();
        assert_eq!(lasting(&silent), [NodeId([2; 32])].into());
    }
}
