//! Connections of which it is not known yet whose they are: bounded, and the oldest makes way for the newest.
//!
//! Input: connections as they come, by address. Output: a place for each, and a word to those that have to go. A
//! member or a joiner needs milliseconds to say who it is; so whoever holds many places without a word loses them
//! first, and keeps nobody out, not even others at its own address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Places that one address may have.
const PER_ADDRESS_MAX: usize = 32;
/// Places in all.
pub const ALL_MAX: usize = 512;

/// The places that are taken.
#[derive(Clone, Debug, Default)]
pub struct PendingConnections(Arc<Mutex<Permits>>);

#[derive(Debug, Default)]
struct Permits {
    last: u64,
    all: BTreeMap<u64, (IpAddr, CancellationToken)>,
    by_address: BTreeMap<IpAddr, BTreeSet<u64>>,
}

/// The place of one connection, free again once this is dropped.
#[derive(Debug)]
pub struct Permit {
    number: u64,
    lost: CancellationToken,
    places: PendingConnections,
}

impl PendingConnections {
    /// Takes a place for a connection from this address. If there is none, the oldest connection loses its own.
    pub fn enter(&self, address: IpAddr) -> Permit {
        let mut places = self.0.lock();
        let of_address = places.by_address.get(&address).filter(|of| of.len() >= PER_ADDRESS_MAX);
        let oldest_there = of_address.and_then(|of| of.first().copied());
        let oldest = || places.all.keys().next().copied().filter(|_| places.all.len() >= ALL_MAX);
        if let Some(loser) = oldest_there.or_else(oldest)
            && let Some(lost) = places.remove(loser)
        {
            lost.cancel();
        }
        places.last += 1;
        let (number, lost) = (places.last, CancellationToken::new());
        places.all.insert(number, (address, lost.clone()));
        places.by_address.entry(address).or_default().insert(number);
        Permit { number, lost, places: self.clone() }
    }
}

impl Permits {
    fn remove(&mut self, number: u64) -> Option<CancellationToken> {
        let (address, lost) = self.all.remove(&number)?;
        if let Some(of_address) = self.by_address.get_mut(&address) {
            of_address.remove(&number);
            if of_address.is_empty() {
                self.by_address.remove(&address);
            }
        }
        Some(lost)
    }
}

impl Permit {
    /// Returns what is ready once the connection has to make way.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        self.lost.clone().cancelled_owned()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.places.0.lock().remove(self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(places: &[Permit]) -> Vec<usize> {
        (0..places.len()).filter(|place| !places[*place].lost.is_cancelled()).collect()
    }

    #[test]
    fn the_oldest_of_an_address_makes_way_and_others_stay() {
        let unfinished = PendingConnections::default();
        let (one, other) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
        let quiet = unfinished.enter(other);
        let mut places: Vec<Permit> = (0..PER_ADDRESS_MAX + 3).map(|_| unfinished.enter(one)).collect();
        assert_eq!(kept(&places), (3..PER_ADDRESS_MAX + 3).collect::<Vec<_>>());
        assert!(!quiet.lost.is_cancelled());
        drop(places.pop());
        places.push(unfinished.enter(one));
        assert_eq!(kept(&places).len(), PER_ADDRESS_MAX, "a free place is used first");
    }

    #[test]
    fn of_a_flood_from_many_addresses_the_oldest_make_way() {
        let unfinished = PendingConnections::default();
        let places: Vec<Permit> =
            (0..ALL_MAX as u32 + 9).map(|number| unfinished.enter(IpAddr::from(number.to_be_bytes()))).collect();
        assert_eq!(kept(&places), (9..ALL_MAX + 9).collect::<Vec<_>>());
        drop(places);
        let places = unfinished.0.lock();
        assert!(places.all.is_empty() && places.by_address.is_empty());
    }
}
