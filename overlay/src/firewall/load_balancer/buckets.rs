//! Assigns new connections to tasks through numbered buckets.
//!
//! A chain picks a bucket, by round robin or by hashing the client's address, and a map gives the task in that bucket.
//! Services with the same number of buckets share a few chains, so the ruleset does not grow with each service.

use std::fmt;

use shoal_cluster::address::Addresses;

use crate::ingress::{mix, session_rank};

/// The number of round-robin counters for services of the same size. With a single counter, a client that alternates
/// between two services would always get the same tasks.
const COUNTERS: u64 = 16;

/// The tasks behind a virtual address or a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Buckets {
    pub(super) tasks: Vec<Addresses>,
    pub(super) selector: Selector,
}

/// A chain that picks a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Selector {
    /// The name of the bucket map and its lookup expression.
    map: (&'static str, &'static str),
    buckets: usize,
    /// The round-robin counter, or `None` if the client's address is hashed.
    counter: Option<u64>,
}

impl Buckets {
    /// Creates the buckets for `tasks`. `number` selects the counter and should differ between services.
    pub(super) fn new(
        map: (&'static str, &'static str),
        tasks: Vec<Addresses>,
        has_sessions: bool,
        number: u64,
    ) -> Self {
        // With sticky sessions, the bucket count is independent of small changes, so clients keep their buckets.
        let buckets = match tasks.len() {
            ..=32 if has_sessions => 256,
            _ if has_sessions => 4096,
            count => count,
        };
        Self { tasks, selector: Selector { map, buckets, counter: (!has_sessions).then(|| mix(number) % COUNTERS) } }
    }

    /// Returns each bucket number with its task.
    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, &Addresses)> {
        let task = |bucket: usize| match self.selector.counter {
            Some(_) => self.tasks.get(bucket),
            None => {
                self.tasks.iter().max_by_key(|task| session_rank((bucket as u32).to_be_bytes().into(), task.v6.into()))
            }
        };
        (0..self.selector.buckets).filter_map(task).enumerate()
    }
}

impl Selector {
    /// Returns the script that creates the chain in both tables.
    pub(super) fn add(&self) -> String {
        let Self { map: (_, lookup), buckets, counter } = self;
        let number = match counter {
            Some(_) => format!("numgen inc mod {buckets}"),
            None => format!("jhash FAMILY saddr mod {buckets} seed 0x1"),
        };
        let with_ports = if lookup.contains("dport") { "meta l4proto { tcp, udp } " } else { "" };
        both(&format!(
            "add chain FAMILY shoal {self}\nadd rule FAMILY shoal {self} {with_ports}dnat to {number} . {lookup}\n"
        ))
    }

    /// Returns the script that deletes the chain. No element may refer to the chain any more.
    pub(super) fn delete(&self) -> String {
        both(&format!("flush chain FAMILY shoal {self}\ndelete chain FAMILY shoal {self}\n"))
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}_{}", self.map.0, self.buckets, self.counter.unwrap_or(COUNTERS))
    }
}

fn both(text: &str) -> String {
    text.replace("FAMILY", "ip") + &text.replace("FAMILY", "ip6")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_task_moves_only_its_clients() {
        let buckets = |count| {
            let tasks = (0..count).map(|host: u128| Addresses { v4: None, v6: host.into() }).collect();
            Buckets::new(("", ""), tasks, true, 0).iter().map(|(_, task)| task.v6.into()).collect::<Vec<u128>>()
        };
        assert!(buckets(5).into_iter().zip(buckets(4)).all(|(before, after)| before == after || before == 4));
        assert!((0..5).all(|task| buckets(5).iter().filter(|one| **one == task).count() > 30));
    }
}
