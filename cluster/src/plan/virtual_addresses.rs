//! Assigns each service a virtual address that balances over its tasks.
//!
//! The addresses are derived from the service id, so nodes need no coordination to agree on them. If two ids give the
//! same IPv4 address, the older service gets it and the other service has only an IPv6 address.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::net::{Ipv4Addr, Ipv6Addr};

use crate::address::{Addresses, BLOCK_PREFIX_V4, BLOCK_PREFIX_V6, Block, Pool};
use crate::id::{NodeId, ServiceId};
use crate::intent::model::service::Service;
use crate::intent::model::service::network::EndpointMode;

/// A service's claim on its virtual addresses. If two services claim one IPv4 address, the least claim wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    /// Whether only an automatic rollback has brought the claim back. Another service may use the address by now.
    is_restored: bool,
    created_ms: u64,
    service: ServiceId,
    /// `false` if an automatic rollback has returned the service to `dnsrr`.
    is_used: bool,
}

impl Claim {
    /// Returns all that a service contributes to [`virtual_addresses`].
    ///
    /// An automatic rollback never moves an address from one service to another, so the claim of a failed update lasts
    /// until the next write. Nodes of release 0.5.0, which go by the failed update, thus never see another owner.
    pub fn of(service: &Service) -> Option<Self> {
        let is_used = service.spec.endpoint.mode == EndpointMode::Vip;
        let is_written =
            service.failed_update().map_or(is_used, |failed| failed.spec.endpoint.mode == EndpointMode::Vip);

        let claim = Self { is_restored: !is_written, created_ms: service.created_ms, service: service.id, is_used };
        (is_used || is_written).then_some(claim)
    }
}

/// Returns the virtual addresses of all services with endpoint mode `vip`. `own` may be the block of any node, because
/// only the cluster's IPv6 prefix is taken from it.
pub fn virtual_addresses<'a>(
    services: impl Iterator<Item = &'a Service> + Clone,
    blocks: &BTreeMap<NodeId, Block>,
    own: &Block,
    pool: Pool,
) -> BTreeMap<ServiceId, Addresses> {
    let network = |address: Ipv4Addr| u32::from(address) >> (32 - BLOCK_PREFIX_V4);
    let node_networks: BTreeSet<u32> = blocks.values().filter_map(|block| block.v4).map(network).collect();

    let mut owners: BTreeMap<Ipv4Addr, Claim> = BTreeMap::new();
    for claim in services.clone().filter_map(Claim::of) {
        let owner = owners.entry(v4(&claim.service, pool)).or_insert(claim);
        *owner = claim.min(*owner);
    }

    let addresses = |service: &Service| {
        let v4 = v4(&service.id, pool);
        let is_owner = owners.get(&v4).is_some_and(|owner| owner.service == service.id);
        let has_v4 = is_owner && !node_networks.contains(&network(v4));
        (service.id, Addresses { v4: has_v4.then_some(v4), v6: v6(&service.id, own) })
    };
    services.filter(|service| service.spec.endpoint.mode == EndpointMode::Vip).map(addresses).collect()
}

/// Returns the entry of one service in [`virtual_addresses`], without computing the other entries.
pub fn virtual_address<'a>(
    id: &ServiceId,
    services: impl Iterator<Item = &'a Service>,
    blocks: &BTreeMap<NodeId, Block>,
    own: &Block,
    pool: Pool,
) -> Option<Addresses> {
    let wanted = v4(id, pool);
    let claimants: Vec<&Service> = services.filter(|service| v4(&service.id, pool) == wanted).collect();
    virtual_addresses(claimants.iter().copied(), blocks, own, pool).remove(id)
}

/// Returns the network of all virtual IPv6 addresses: the cluster's prefix with all node bits set to one.
pub fn network_v6(own: &Block) -> (Ipv6Addr, u8) {
    let mut octets = own.v6.octets();
    octets[4..10].fill(0xff);
    octets[10..].fill(0);
    (Ipv6Addr::from(octets), BLOCK_PREFIX_V6)
}

/// Returns the IPv4 address that a service gets unless it is taken.
fn v4(service: &ServiceId, pool: Pool) -> Ipv4Addr {
    let [a, b, c, d, ..] = service.0;
    pool.virtual_address(u32::from_be_bytes([a, b, c, d]))
}

fn v6(service: &ServiceId, own: &Block) -> Ipv6Addr {
    let mut octets = network_v6(own).0.octets();
    octets[10..].copy_from_slice(&service.0[4..10]);
    Ipv6Addr::from(octets)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::intent::model::history::Ended;

    fn service(id: [u8; 16], created_ms: u64) -> Service {
        Service { id: ServiceId(id), created_ms, ..crate::plan::tests::service(1, "web", 1, 1) }
    }

    /// Returns a service whose update from one endpoint mode to the other was rolled back.
    fn rolled_back(mut service: Service, restored: EndpointMode, failed: EndpointMode) -> Service {
        service.spec.endpoint.mode = failed;
        service.history = service.history_with(Ended::RolledBack, &service.spec);
        service.spec.endpoint.mode = restored;
        service
    }

    #[test]
    fn rollback_moves_no_address_to_another_service() {
        let older = service([7; 16], 10);
        let newer = service([[7; 8], [8; 8]].concat().try_into().unwrap(), 20);
        let own = Block::derive(&[1; 32], &NodeId([1; 32]), Some(3));
        let has_v4 = |services: &[Service]| {
            let found = virtual_addresses(services.iter(), &BTreeMap::new(), &own, Pool::default());
            Vec::from_iter(services.iter().map(|service| Some(found.get(&service.id)?.v4.is_some())))
        };

        let restored = rolled_back(older.clone(), EndpointMode::Vip, EndpointMode::DnsRr);
        assert_eq!(has_v4(core::slice::from_ref(&restored)), [Some(true)]);
        assert_eq!(has_v4(&[restored, newer.clone()]), [Some(false), Some(true)]);

        let withdrawn = rolled_back(older, EndpointMode::DnsRr, EndpointMode::Vip);
        assert_eq!(has_v4(&[withdrawn, newer]), [None, Some(false)]);
    }

    #[test]
    fn older_service_wins_an_ipv4_collision() {
        let one = [7; 16];
        let other = [[7; 8], [8; 8]].concat().try_into().unwrap();
        let blocks = BTreeMap::new();
        let own = Block::derive(&[1; 32], &NodeId([1; 32]), Some(3));
        let services = [service(one, 20), service(other, 10), service([9; 16], 30)];
        let found = virtual_addresses(services.iter(), &blocks, &own, Pool::default());

        let has_v4: Vec<bool> = services.iter().map(|service| found[&service.id].v4.is_some()).collect();
        assert_eq!(has_v4, [false, true, true]);
        for Service { id, .. } in &services {
            assert_eq!(virtual_address(id, services.iter(), &blocks, &own, Pool::default()), Some(found[id]));
        }

        let addresses: BTreeSet<Ipv6Addr> = found.values().map(|addresses| addresses.v6).collect();
        assert_eq!(addresses.len(), 3);
        assert!(addresses.iter().all(|address| !own.contains((*address).into())));

        let v4 = found[&ServiceId([9; 16])].v4.unwrap();
        assert_eq!(v4.octets(), [10, 112, 0x90, 0x90]);

        let taken = Block { v4: Some(Ipv4Addr::from(u32::from(v4) & !0xff)), ..own };
        let found =
            virtual_addresses(services.iter(), &BTreeMap::from([(NodeId([1; 32]), taken)]), &own, Pool::default());
        assert_eq!(found[&ServiceId([9; 16])].v4, None, "an address in a node's block is not used");
    }
}
