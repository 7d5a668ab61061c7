//! Places: how a new connection comes to one of several tasks.
//!
//! A chain draws a number, by turns or from the client's address, and a map has the task in that place. Services with
//! as many places share a few chains, so that the rules do not grow with them.

use std::fmt;

use shoal_cluster::address::Addresses;

use crate::ingress::{mix, session_rank};

/// Chains that count the turns of services of one size. With a single one, a program that asks two services one after
/// the other would always get the same tasks.
const COUNTERS: u64 = 16;

/// The tasks behind a virtual address or a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Places {
    pub(super) tasks: Vec<Addresses>,
    pub(super) draw: Draw,
}

/// A chain that draws a place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Draw {
    /// The map that has the places, and how it is looked up.
    map: (&'static str, &'static str),
    places: usize,
    /// None if the client's address decides.
    counter: Option<u64>,
}

impl Places {
    /// Makes those in a map; `number` is any that differs from service to service.
    pub(super) fn new(
        map: (&'static str, &'static str),
        tasks: Vec<Addresses>,
        has_sessions: bool,
        number: u64,
    ) -> Self {
        // For sessions the count stays while tasks come and go, so that clients keep their places.
        let places = match tasks.len() {
            ..=32 if has_sessions => 256,
            _ if has_sessions => 4096,
            count => count,
        };
        Self { tasks, draw: Draw { map, places, counter: (!has_sessions).then(|| mix(number) % COUNTERS) } }
    }

    /// Returns each place with its task.
    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, &Addresses)> {
        let task = |place: usize| match self.draw.counter {
            Some(_) => self.tasks.get(place),
            None => {
                self.tasks.iter().max_by_key(|task| session_rank((place as u32).to_be_bytes().into(), task.v6.into()))
            }
        };
        (0..self.draw.places).filter_map(task).enumerate()
    }
}

impl Draw {
    /// Returns what makes the chain in both tables.
    pub(super) fn add(&self) -> String {
        let Self { map: (_, lookup), places, counter } = self;
        let number = match counter {
            Some(_) => format!("numgen inc mod {places}"),
            None => format!("jhash FAMILY saddr mod {places} seed 0x1"),
        };
        let with_ports = if lookup.contains("dport") { "meta l4proto { tcp, udp } " } else { "" };
        both(&format!(
            "add chain FAMILY shoal {self}\nadd rule FAMILY shoal {self} {with_ports}dnat to {number} . {lookup}\n"
        ))
    }

    /// Returns what removes it, once no element leads there.
    pub(super) fn delete(&self) -> String {
        both(&format!("flush chain FAMILY shoal {self}\ndelete chain FAMILY shoal {self}\n"))
    }
}

impl fmt::Display for Draw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}_{}", self.map.0, self.places, self.counter.unwrap_or(COUNTERS))
    }
}

fn both(text: &str) -> String {
    text.replace("FAMILY", "ip") + &text.replace("FAMILY", "ip6")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_clients_of_a_task_that_goes_get_another() {
        let places = |count| {
            let tasks = (0..count).map(|host: u128| Addresses { v4: None, v6: host.into() }).collect();
            Places::new(("", ""), tasks, true, 0).iter().map(|(_, task)| task.v6.into()).collect::<Vec<u128>>()
        };
        assert!(places(5).into_iter().zip(places(4)).all(|(before, after)| before == after || before == 4));
        assert!((0..5).all(|task| places(5).iter().filter(|one| **one == task).count() > 30));
    }
}
