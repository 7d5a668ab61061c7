//! Clocks: whether this node's is far from those of the others.
//!
//! Input: what time a few members say it is. Output: a sentence for operators, if most of them say another.

use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::limits::SKEW_MAX_MS;
use shoal_cluster::{NodeId, Views};
use tokio::sync::watch;

use crate::tasks::clock_of;
use crate::transport::Transport;
use shoal_api::timestamp::now_ms;

/// Time between two comparisons.
const INTERVAL: Duration = Duration::from_secs(15);
/// How many members are asked.
const ASKED: usize = 3;
/// Nodes of an older format do not know the question.
const FORMAT_MIN: u16 = 4;

/// Starts comparing; ends when the receiver is dropped.
pub(super) fn watch(
    own: NodeId,
    transport: Transport,
    views: watch::Receiver<Arc<Views>>,
) -> watch::Receiver<Option<String>> {
    let (sender, receiver) = watch::channel(None);
    tokio::spawn(async move {
        while !sender.is_closed() {
            tokio::time::sleep(INTERVAL).await;
            let (views, connected) = (Arc::clone(&views.borrow()), transport.peers());
            // Those that follow this node in the ring of ids, so that each is asked by few.
            let (before, after) = views.members.split_at(views.members.partition_point(|member| member.id <= own));
            let others = after.iter().chain(before).filter(|member| {
                member.state.is_up() && member.meta.wire_version >= FORMAT_MIN && connected.contains_key(&member.id)
            });
            let mut ahead_ms = Vec::new();
            for member in others.take(ASKED).collect::<Vec<_>>() {
                let theirs = clock_of(&transport, member.id).await;
                ahead_ms.extend(theirs.map(|theirs| i128::from(now_ms()) - i128::from(theirs)));
            }
            sender.send_replace(judge(&ahead_ms));
        }
    });
    receiver
}

fn judge(ahead_ms: &[i128]) -> Option<String> {
    let most = |sign: i128| ahead_ms.iter().filter(|ms| sign * **ms > SKEW_MAX_MS.into()).count() * 2 > ahead_ms.len();
    let (_, word) = [(1, "ahead of"), (-1, "behind")].into_iter().find(|(sign, _)| most(*sign))?;
    Some(format!("its clock is more than a minute {word} the others': `timedatectl set-ntp true`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_off_if_most_others_say_so() {
        assert_eq!([&[][..], &[59_000], &[0, 90_000], &[-90_000, 90_000, 0]].map(judge), [None, None, None, None]);
        assert!(judge(&[90_000, 91_000, 0]).unwrap().contains("ahead of"));
        assert!(judge(&[-90_000]).unwrap().contains("behind"));
    }
}
