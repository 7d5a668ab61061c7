//! Detects clock skew by comparing this node's clock with a few other nodes.
//!
//! A warning is reported if most of those nodes differ from this node in the same direction.

use std::sync::Arc;
use std::time::Duration;

use shoal_api::timestamp::now_ms;
use shoal_cluster::limits::SKEW_MAX_MS;
use shoal_cluster::rules::Rules;
use shoal_cluster::{NodeId, Views};
use shoal_mesh::transport::Transport;
use shoal_sys::supervisor;
use tokio::sync::watch;

use crate::tasks::clock_of;

/// The time between two comparisons.
const INTERVAL: Duration = Duration::from_secs(15);
/// The number of nodes to compare with.
const PEERS_ASKED: usize = 3;

/// Starts comparing in the background. Comparing stops when the receiver is dropped.
pub(super) fn watch(
    own: NodeId,
    transport: Transport,
    views: watch::Receiver<Arc<Views>>,
) -> watch::Receiver<Option<String>> {
    let (sender, receiver) = watch::channel(None);
    supervisor::spawn("clocks", async move {
        while !sender.is_closed() {
            tokio::time::sleep(INTERVAL).await;

            let views = Arc::clone(&views.borrow());
            let connected = transport.peers();
            // Ask this node's successors in the ring of ids, so that the requests are spread evenly. The first release
            // does not support the request.
            let (before, after) = views.members.split_at(views.members.partition_point(|member| member.id <= own));
            let others = after.iter().chain(before).filter(|member| {
                member.state.is_up() && member.meta.rules() >= Rules::V5 && connected.contains_key(&member.id)
            });

            let mut ahead_ms = Vec::new();
            for member in others.take(PEERS_ASKED).collect::<Vec<_>>() {
                if let Some(theirs) = clock_of(&transport, member.id).await {
                    ahead_ms.push(i128::from(now_ms()) - i128::from(theirs));
                }
            }
            sender.send_replace(skew_warning(&ahead_ms));
        }
    });
    receiver
}

fn skew_warning(ahead_ms: &[i128]) -> Option<String> {
    let most = |sign: i128| ahead_ms.iter().filter(|ms| sign * **ms > SKEW_MAX_MS.into()).count() * 2 > ahead_ms.len();
    let (_, word) = [(1, "ahead of"), (-1, "behind")].into_iter().find(|(sign, _)| most(*sign))?;
    Some(format!("its clock is more than a minute {word} the other nodes: run `timedatectl set-ntp true`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_needs_a_majority_of_peers() {
        assert_eq!(
            [&[][..], &[59_000], &[0, 90_000], &[-90_000, 90_000, 0]].map(skew_warning),
            [None, None, None, None]
        );
        assert!(skew_warning(&[90_000, 91_000, 0]).unwrap().contains("ahead of"));
        assert!(skew_warning(&[-90_000]).unwrap().contains("behind"));
    }
}
