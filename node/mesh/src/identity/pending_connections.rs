//! Limits the number of connections that have not authenticated yet.
//!
//! Each pending connection holds a [`Permit`]. When a limit is reached, the oldest connection loses its permit to the
//! newest. A member or a joining node authenticates within milliseconds, so a client that holds many silent
//! connections only evicts its own. It cannot lock out other clients, not even clients at the same address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Maximum number of pending connections from one address.
const PER_ADDRESS_MAX: usize = 32;
/// Maximum number of pending connections in total.
pub const ALL_MAX: usize = 512;

/// The set of pending connections.
#[derive(Clone, Debug, Default)]
pub struct PendingConnections(Arc<Mutex<Permits>>);

#[derive(Debug, Default)]
struct Permits {
    last: u64,
    all: BTreeMap<u64, (IpAddr, CancellationToken)>,
    by_address: BTreeMap<IpAddr, BTreeSet<u64>>,
}

/// The permit of one pending connection. Dropping it frees the capacity.
#[derive(Debug)]
pub struct Permit {
    number: u64,
    lost: CancellationToken,
    pending: PendingConnections,
}

impl PendingConnections {
    /// Issues a permit for a connection from `address`. At a limit, this revokes the oldest connection's permit.
    pub fn enter(&self, address: IpAddr) -> Permit {
        let mut permits = self.0.lock();
        let same_address = permits.by_address.get(&address).filter(|numbers| numbers.len() >= PER_ADDRESS_MAX);
        let oldest_of_address = same_address.and_then(|numbers| numbers.first().copied());
        let oldest = || permits.all.keys().next().copied().filter(|_| permits.all.len() >= ALL_MAX);
        if let Some(evicted) = oldest_of_address.or_else(oldest)
            && let Some(lost) = permits.remove(evicted)
        {
            lost.cancel();
        }

        permits.last += 1;
        let number = permits.last;
        let lost = CancellationToken::new();
        permits.all.insert(number, (address, lost.clone()));
        permits.by_address.entry(address).or_default().insert(number);
        Permit { number, lost, pending: self.clone() }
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
    /// Returns a future that completes when the permit is revoked.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        self.lost.clone().cancelled_owned()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.pending.0.lock().remove(self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(permits: &[Permit]) -> Vec<usize> {
        (0..permits.len()).filter(|index| !permits[*index].lost.is_cancelled()).collect()
    }

    #[test]
    fn address_limit_evicts_its_own_oldest() {
        let pending = PendingConnections::default();
        let busy_address = IpAddr::from([192, 0, 2, 1]);
        let quiet = pending.enter(IpAddr::from([192, 0, 2, 2]));

        let mut permits: Vec<Permit> = (0..PER_ADDRESS_MAX + 3).map(|_| pending.enter(busy_address)).collect();
        assert_eq!(kept(&permits), (3..PER_ADDRESS_MAX + 3).collect::<Vec<_>>());
        assert!(!quiet.lost.is_cancelled());

        permits.pop();
        permits.push(pending.enter(busy_address));
        assert_eq!(kept(&permits).len(), PER_ADDRESS_MAX, "free capacity is used first");
    }

    #[test]
    fn total_limit_evicts_the_oldest() {
        let pending = PendingConnections::default();
        let permits: Vec<Permit> =
            (0..ALL_MAX as u32 + 9).map(|number| pending.enter(IpAddr::from(number.to_be_bytes()))).collect();
        assert_eq!(kept(&permits), (9..ALL_MAX + 9).collect::<Vec<_>>());

        drop(permits);
        let permits = pending.0.lock();
        assert!(permits.all.is_empty() && permits.by_address.is_empty());
    }
}
