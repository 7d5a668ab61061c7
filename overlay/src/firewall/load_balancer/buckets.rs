//! Assigns new connections to tasks through numbered buckets.
//!
//! A chain picks a bucket, by round robin or by hashing the client's address, and a map gives the task in that bucket.
//! Services with the same number of buckets share a few chains, so the ruleset does not grow with each service.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;

use crate::firewall::changes::{Chain, Family, RoundRobin};
use crate::ingress::{mix, session_rank};

/// The number of round-robin counters for services of the same size. With a single counter, a client that alternates
/// between two services would always get the same tasks.
const COUNTERS: u64 = 16;

/// The tasks behind a virtual address or a port, in one address family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Buckets {
    /// Shared, because each change copies the buckets of all other services.
    pub(super) tasks: Arc<[Target]>,
    /// The chain that picks a bucket.
    pub(super) chain: Chain,
    count: u32,
}

/// A task that connections are translated to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    /// The port is unused behind a virtual address.
    pub(super) address: SocketAddr,
    /// The task's IPv6 address, which determines its sticky clients in both families.
    pub(super) identity: Ipv6Addr,
}

impl Buckets {
    /// Returns `None` if there are no tasks. `number` selects the counter and should differ between services.
    pub(super) fn new(tasks: Vec<Target>, has_sessions: bool, number: u64) -> Option<Self> {
        let family = Family::of(tasks.first()?.address.ip());

        // With sticky sessions, the bucket count is independent of small changes, so clients keep their buckets.
        let (chain, count) = match tasks.len() as u32 {
            ..=32 if has_sessions => (Chain::Fixed("hash_256"), 256),
            _ if has_sessions => (Chain::Fixed("hash_4096"), 4096),
            buckets => {
                let counter = (mix(number) % COUNTERS) as u8;
                (Chain::RoundRobin(RoundRobin { family, buckets, counter }), buckets)
            }
        };
        Some(Self { tasks: tasks.into(), chain, count })
    }

    /// Reorders the tasks so that as many as possible stay in the bucket that they have in `previous`.
    pub(super) fn keep_order_of(&mut self, previous: &Self) {
        if self.tasks == previous.tasks {
            return;
        }

        let mut unplaced: BTreeMap<Target, usize> = BTreeMap::new();
        for task in self.tasks.iter() {
            *unplaced.entry(*task).or_default() += 1;
        }

        let mut kept = vec![None; self.tasks.len()];
        for (bucket, task) in kept.iter_mut().zip(previous.tasks.iter()) {
            if let Some(count @ 1..) = unplaced.get_mut(task) {
                *count -= 1;
                *bucket = Some(*task);
            }
        }

        let mut others = unplaced.into_iter().flat_map(|(task, count)| std::iter::repeat_n(task, count));
        self.tasks = kept.into_iter().filter_map(|task| task.or_else(|| others.next())).collect();
    }

    /// Like [`Self::iter`], but omits the buckets that have the same task in `other`.
    pub(super) fn differing_from(&self, other: Option<&Self>) -> impl Iterator<Item = (u32, SocketAddr)> {
        let mut others = other.into_iter().flat_map(Self::iter);
        self.iter().filter(move |bucket| others.next() != Some(*bucket))
    }

    /// Returns each bucket number with the address of its task.
    fn iter(&self) -> impl Iterator<Item = (u32, SocketAddr)> {
        (0..self.count).filter_map(|bucket| {
            let rank = |task: &&Target| session_rank(bucket.to_be_bytes().into(), task.identity.into());
            let task = match self.chain {
                Chain::RoundRobin(_) => self.tasks.get(bucket as usize),
                Chain::Fixed(_) => self.tasks.iter().max_by_key(rank),
            };
            Some((bucket, task?.address))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_task_moves_only_its_clients() {
        let buckets = |count| {
            let target =
                |port: u16| Target { address: ([10, 64, 0, 2], port).into(), identity: u128::from(port).into() };
            let buckets = Buckets::new((0..count).map(target).collect(), true, 0).unwrap();
            buckets.iter().map(|(_, task)| task.port()).collect::<Vec<u16>>()
        };
        assert!(buckets(5).into_iter().zip(buckets(4)).all(|(before, after)| before == after || before == 4));
        assert!((0..5).all(|task| buckets(5).iter().filter(|one| **one == task).count() > 30));
    }
}
