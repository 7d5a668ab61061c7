//! Narrows the answers that the name table alone would give.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use shoal_cluster::address::Addresses;
use smallvec::SmallVec;

use crate::table::Family;

/// Selects among the services that match a name, and among their addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filters {
    /// Maps the lowercase name of each service that is part of a stack to that stack.
    pub stacks: HashMap<String, String>,
    /// The task addresses and virtual addresses that answers leave out, because no server accepts clients there.
    pub withheld: HashSet<IpAddr>,
}

impl Filters {
    /// Returns the address of this family, unless it is withheld.
    pub(crate) fn address(&self, family: Family, addresses: &Addresses) -> Option<IpAddr> {
        family.of(addresses).filter(|address| !self.withheld.contains(address))
    }

    /// Keeps only the services in the stack of `client_service`, if there are any.
    pub(crate) fn prefer_own_stack(&self, client_service: &str, services: &mut SmallVec<&str, 4>) {
        let Some(own) = self.stacks.get(client_service) else { return };
        let is_own = |service: &str| self.stacks.get(service) == Some(own);

        if services.iter().any(|service| is_own(service)) {
            services.retain(|service| is_own(service));
        }
    }
}
