//! Chooses the updates that each message carries, and decides when to send messages that only carry updates.
//!
//! A message carries up to [`UPDATES_MAX`] updates. The updates that were sent least often come first, and the newest
//! break ties. Each update is sent a limited number of times (SWIM §4.1), and anti-entropy repairs the rest. A new
//! update is sent almost immediately, after a short delay that batches bursts, and then again at every interval.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use super::message::{UPDATES_MAX, Update};
use crate::clock::Instant;
use crate::id::NodeId;

/// The number of recipients of one gossip round.
pub(super) const FANOUT: usize = 3;
/// The time between gossip rounds while updates are queued. This matches memberlist's LAN profile.
const INTERVAL: Duration = Duration::from_millis(200);
/// The minimum time between two rounds, so that a burst of updates is sent together.
const SPACING: Duration = Duration::from_millis(20);
/// Each update is sent this many times per decimal digit of the member count. This matches memberlist's multiplier.
const RETRANSMIT: u32 = 4;

/// The updates that this node is still sending, at most one per member.
#[derive(Clone, Debug, Default)]
pub(super) struct Updates {
    queue: BTreeMap<NodeId, Queued>,
    sequence: u64,
    last: Option<Instant>,
    due: Option<Instant>,
}

#[derive(Clone, Debug)]
struct Queued {
    update: Update,
    transmissions: u32,
    sequence: u64,
}

impl Updates {
    /// Queues an update, replacing any older update of the same member.
    pub(super) fn push(&mut self, now: Instant, update: Update) {
        self.sequence += 1;
        self.queue.insert(update.member.id, Queued { update, transmissions: 0, sequence: self.sequence });

        let earliest = self.last.map_or(now, |last| now.max(last + SPACING));
        self.due = Some(self.due.map_or(earliest, |due| due.min(earliest)));
    }

    /// Appends queued updates to `first` for a message to `count` recipients, and counts them as sent.
    pub(super) fn take(&mut self, first: Vec<Update>, count: usize, members: usize) -> Vec<Update> {
        let mut order: Vec<(u32, Reverse<u64>, NodeId)> =
            self.queue.iter().map(|(id, queued)| (queued.transmissions, Reverse(queued.sequence), *id)).collect();

        // Sort only the candidates that can be needed. Some may be skipped because they are already in `first`.
        let most = UPDATES_MAX + first.len();
        if order.len() > most {
            order.select_nth_unstable(most);
            order.truncate(most);
        }
        order.sort_unstable();

        let mut taken = first;
        taken.truncate(UPDATES_MAX);
        for (_, _, id) in order {
            if taken.len() == UPDATES_MAX {
                break;
            }
            if taken.iter().any(|update| update.member.id == id) {
                continue;
            }

            if let Some(queued) = self.queue.get_mut(&id) {
                queued.transmissions += count as u32;
                taken.push(queued.update.clone());
                if queued.transmissions >= transmissions_max(members) {
                    self.queue.remove(&id);
                }
            }
        }
        taken
    }

    /// Returns the time at which the next gossip round is due.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Records a gossip round. Call this after [`Self::take`].
    pub(super) fn sent(&mut self, now: Instant) {
        self.last = Some(now);
        self.due = (!self.queue.is_empty()).then(|| now + INTERVAL);
    }
}

/// Returns how many times one node sends each update.
fn transmissions_max(members: usize) -> u32 {
    RETRANSMIT * (members.max(1).ilog10() + 1)
}
