//! Detects clock skew by comparing this node's clock with a few other nodes.
//!
//! A warning is reported if most of those nodes differ from this node in the same direction.

use std::sync::Arc;
use std::time::Duration;

use shoal_api::timestamp::now_ms;
use shoal_cluster::knowledge::ClockCheck;
use shoal_cluster::limits::SKEW_MAX_MS;
use shoal_cluster::{NodeId, Views};
use shoal_mesh::transport::Transport;
use shoal_sys::supervisor;
use tokio::sync::watch;

use crate::tasks::clock_of;

/// The time between two comparisons.
const INTERVAL: Duration = Duration::from_secs(15);
/// The time between two attempts until the first node has answered.
const FIRST_INTERVAL: Duration = Duration::from_millis(250);
/// The number of nodes to compare with.
const PEERS_ASKED: usize = 3;

/// Starts comparing in the background. Comparing stops when the receiver is dropped.
pub fn watch(own: NodeId, transport: Transport, views: watch::Receiver<Arc<Views>>) -> watch::Receiver<ClockCheck> {
    let (sender, mut receiver) = watch::channel(ClockCheck::Pending);
    receiver.mark_changed();
    supervisor::spawn("clocks", async move {
        while !sender.is_closed() {
            let is_pending = *sender.borrow() == ClockCheck::Pending;
            tokio::time::sleep(if is_pending { FIRST_INTERVAL } else { INTERVAL }).await;

            let views = Arc::clone(&views.borrow());
            if let Some(check) = compare(own, &transport, &views).await {
                sender.send_if_modified(|last| std::mem::replace(last, check) != check);
            }
        }
    });
    receiver
}

/// Returns `None` if there are other nodes, but none has answered.
async fn compare(own: NodeId, transport: &Transport, views: &Views) -> Option<ClockCheck> {
    // Ask this node's successors in the ring of ids, so that the requests are spread evenly.
    let (before, after) = views.members.split_at(views.members.partition_point(|member| member.id <= own));
    let mut others = Vec::new();
    for member in after.iter().chain(before) {
        if member.id != own && member.state.is_up() {
            others.push(member.id);
        }
    }

    let connected = transport.peers();
    let asked: Vec<&NodeId> = others.iter().filter(|node| connected.contains_key(node)).take(PEERS_ASKED).collect();
    let mut ahead_ms = Vec::new();
    for node in asked {
        if let Some(theirs) = clock_of(transport, *node).await {
            ahead_ms.push(i128::from(now_ms()) - i128::from(theirs));
        }
    }
    (others.is_empty() || !ahead_ms.is_empty()).then(|| judge(&ahead_ms))
}

fn judge(ahead_ms: &[i128]) -> ClockCheck {
    let most = |sign: i128| ahead_ms.iter().filter(|ms| sign * **ms > SKEW_MAX_MS.into()).count() * 2 > ahead_ms.len();
    if most(1) {
        ClockCheck::Ahead
    } else if most(-1) {
        ClockCheck::Behind
    } else {
        ClockCheck::Agrees
    }
}

pub(super) fn skew_warning(check: ClockCheck) -> Option<String> {
    let word = match check {
        ClockCheck::Ahead => "ahead of",
        ClockCheck::Behind => "behind",
        ClockCheck::Agrees | ClockCheck::Pending => return None,
    };
    Some(format!("its clock is more than a minute {word} the other nodes: run `timedatectl set-ntp true`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_needs_a_majority_of_peers() {
        assert_eq!([&[][..], &[59_000], &[0, 90_000], &[-90_000, 90_000, 0]].map(judge), [ClockCheck::Agrees; 4]);
        assert_eq!(judge(&[90_000, 91_000, 0]), ClockCheck::Ahead);
        assert_eq!(judge(&[-90_000]), ClockCheck::Behind);
    }
}
