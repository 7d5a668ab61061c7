//! Decides which service owns each published port.
//!
//! The claims on a port are sorted, and the first claim wins. If that claim is in host mode, the other host-mode
//! claims share the port, on different nodes. A claim loses only if the port was published on both sides of a
//! partition, or by an older release that did not open ports. See `docs/internals/network.md#published-ports`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::net::IpAddr;

use super::placement::Exclusive;
use crate::id::ServiceId;
use crate::intent::model::service::network::{Outside, PublishMode};
use crate::intent::{Feature, Intent};
use crate::mutation::{self, Mutation};
use crate::name::Name;

/// The first port that is assigned automatically. The range is 30000 to 32767, as in Swarm.
pub const CHOSEN_FIRST: u16 = 30_000;
/// The number of ports that can be assigned automatically.
pub const CHOSEN_COUNT: u16 = 2_768;

/// Returns `true` if a port is in the range of automatically assigned ports.
pub fn is_chosen(number: u16) -> bool {
    (CHOSEN_FIRST..CHOSEN_FIRST + CHOSEN_COUNT).contains(&number)
}

/// Every published port with its claims, starting with the owner. No list is empty.
pub type Ports = BTreeMap<Outside, Vec<Claim>>;

/// A service's claim on a published port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    pub service: ServiceId,
    /// The port on which the tasks listen.
    pub target: u16,
    pub mode: PublishMode,
    /// The host address to which the port is limited.
    pub address: Option<IpAddr>,
    /// The time of the claim, in milliseconds since the Unix epoch on the author's clock.
    pub since_ms: u64,
}

/// A port cannot be published.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    /// Another service owns the port. Docker clients match on the start of this message.
    #[error(
        "port '{port}' is already in use by service '{service}' ({id}) as {}: publish another port, or remove it from \
         that service first",
        if *mode == PublishMode::Host { "a host-published port" } else { "an ingress port" }
    )]
    Taken {
        port: u16,
        /// The name of the service that owns the port.
        service: Name,
        id: ServiceId,
        mode: PublishMode,
    },
    /// All automatically assigned ports are in use.
    #[error(
        "no free port is left between {CHOSEN_FIRST} and {}: specify a published port, as in -p 8080:80",
        CHOSEN_FIRST + CHOSEN_COUNT - 1
    )]
    NoneLeft,
}

/// Returns the claims on each port, oldest first. If a rollback restores a port that a service had given up, that
/// claim comes after the claims of all other services.
pub fn ports(intent: &Intent) -> Ports {
    let mut ranked: BTreeMap<Outside, Vec<(bool, Claim)>> = BTreeMap::new();
    for service in intent.services_with(Feature::Ports) {
        let written = service.failed_update().map(|failed| failed.spec.endpoint.published());
        for port in &service.spec.endpoint.ports {
            let Some(outside) = port.outside() else { continue };
            let is_restored = written.as_ref().is_some_and(|written| !written.contains_key(&outside));
            let since_ms = service.published_ms(outside);
            let claim =
                Claim { service: service.id, target: port.target, mode: port.mode, address: port.address(), since_ms };
            ranked.entry(outside).or_default().push((is_restored, claim));
        }
    }

    let in_order = |mut claims: Vec<(bool, Claim)>| {
        claims.sort_by_key(|(is_restored, claim)| (*is_restored, claim.since_ms, claim.service));
        if mutation::on(Mutation::PortStolen) {
            claims.reverse();
        }
        claims.into_iter().map(|(_, claim)| claim).collect()
    };

    ranked.into_iter().map(|(outside, claims)| (outside, in_order(claims))).collect()
}

/// Returns the claims that may use a port: the first, and the claims that share the port with it.
pub fn holders(claims: &[Claim]) -> impl Iterator<Item = &Claim> + Clone {
    let is_shared = claims.first().is_some_and(|first| first.mode == PublishMode::Host);
    let others = claims.iter().skip(1).filter(move |claim| is_shared && claim.mode == PublishMode::Host);
    claims.first().into_iter().chain(others)
}

/// Returns the ports that each service shares with other services, as inputs of placement.
pub(super) fn shared(intent: &Intent) -> BTreeMap<ServiceId, Exclusive> {
    let mut shared: BTreeMap<ServiceId, Exclusive> = BTreeMap::new();
    let with_ports = intent.services_with(Feature::Ports);
    if with_ports.filter(|service| service.spec.endpoint.is_on_hosts()).count() < 2 {
        return shared;
    }

    let mut groups = BTreeSet::new();
    for (outside, claims) in ports(intent) {
        let holders = holders(&claims);
        if holders.clone().count() < 2 || !groups.insert(Vec::from_iter(holders.clone().map(|claim| claim.service))) {
            continue;
        }

        for claim in holders {
            let needs = shared.entry(claim.service).or_default();
            needs.ports.insert(outside);
            needs.since_ms = needs.since_ms.max(claim.since_ms);
        }
    }
    shared
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use proptest::prelude::*;

    use super::*;
    use crate::crdt::Actor;
    use crate::id::RolloutId;
    use crate::intent::model::history::Ended;
    use crate::intent::model::service::Service;
    use crate::intent::model::service::network::{Port, Protocol};
    use crate::intent::model::update::{Rollout, Ruling, Verdict};
    use crate::plan::tests::{id, intent, service};
    use crate::signer::HashSigner;

    fn publishing(number: u8, created_ms: u64, ports: &[(u16, Option<u64>)]) -> Service {
        let mut service = service(number, &alloc::format!("s{number}"), 1, 1);
        service.created_ms = created_ms;
        let port = |published| Port {
            name: "".into(),
            protocol: Protocol::Tcp,
            target: 80,
            published,
            mode: PublishMode::Ingress,
        };

        service.spec.endpoint.ports = ports.iter().map(|(published, _)| port(*published)).collect();
        let later = ports.iter().filter_map(|(published, since)| Some(((Protocol::Tcp, *published), (*since)?)));
        service.ports_ms = later.collect();
        service
    }

    fn first(ports: &Ports) -> BTreeMap<u16, u8> {
        ports.iter().map(|((_, port), claims)| (*port, claims[0].service.0[0])).collect()
    }

    proptest! {
        /// All nodes agree that the oldest claim owns a port, regardless of where and in which order the services
        /// were written.
        #[test]
        fn oldest_claim_owns_the_port(
            wanted in proptest::collection::vec(
                (0_u64..4, proptest::collection::btree_map(8000_u16..8003, proptest::option::of(0_u64..6), 0..3)),
                0..8,
            ),
        ) {
            let services: Vec<Service> = (1..).zip(&wanted).map(|(number, (created_ms, ports))| {
                let ports: Vec<_> = ports.iter().map(|(port, since)| (*port, *since)).collect();
                publishing(number, *created_ms, &ports)
            }).collect();

            let mut nodes = [1, 2].map(|node| Intent::new(Actor { node: id(node), epoch: 1 }, HashSigner::manager()));
            let entries: Vec<_> =
                services.iter().enumerate().map(|(at, one)| (at % 2, nodes[at % 2].write_service(1, one))).collect();
            for (by, entry) in entries {
                nodes[1 - by].learn(entry);
            }

            let known = nodes.each_ref().map(ports);
            prop_assert_eq!(&known[0], &known[1]);

            let mut oracle: BTreeMap<u16, (u64, u8)> = BTreeMap::new();
            for (number, (created_ms, wanted)) in (1..).zip(&wanted) {
                for (port, since) in wanted {
                    let claim = (since.unwrap_or(*created_ms), number);
                    oracle.entry(*port).and_modify(|best| *best = claim.min(*best)).or_insert(claim);
                }
            }

            let owners: BTreeMap<u16, u8> = oracle.into_iter().map(|(port, (_, number))| (port, number)).collect();
            prop_assert_eq!(first(&known[0]), owners);
        }
    }

    #[test]
    fn unnumbered_and_sctp_ports_have_no_owner() {
        let mut service = publishing(1, 1, &[(0, None), (8080, None)]);
        service.spec.endpoint.ports[1].protocol = Protocol::Sctp;
        assert_eq!(ports(&intent(&[service], &[])), Ports::new());
    }

    #[test]
    fn rollback_does_not_reclaim_a_port() {
        let mut back = publishing(1, 1, &[(8080, None)]);
        let kept = back.history_with(Ended::Completed, &back.spec);
        back.spec.endpoint.ports.clear();
        back.history = kept;
        back.revision = 2;
        let rollout = Rollout { id: RolloutId(7), started_ms: 2, backward: false };
        back.rollout = Some(rollout);

        let mut intent = intent(&[back.clone()], &[]);
        intent.write_ruling(
            3,
            &Ruling {
                service: back.id,
                rollout: rollout.id,
                verdict: Verdict::RolledBack,
                task: None,
                canary: Default::default(),
                basis: None,
                is_unproven: false,
                has_worked_early: false,
            },
        );
        assert_eq!(first(&ports(&intent)), [(8080, 1)].into());

        intent.write_service(4, &publishing(2, 4, &[(8080, None)]));
        let claimants = |claims: &Vec<Claim>| claims.iter().map(|claim| claim.service.0[0]).collect::<Vec<_>>();
        assert_eq!(ports(&intent).values().map(claimants).collect::<Vec<_>>(), vec![vec![2, 1]]);
    }
}
