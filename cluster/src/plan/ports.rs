//! Published ports: which service each belongs to.
//!
//! Input: the services as they count. Output: for each port who wants it, in order; the first has it. Two services
//! want one port only if halves of a split shoal gave it away, or a release that opened no ports. See
//! `docs/design/0046-published-ports.md`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::id::ServiceId;
use crate::intent::Intent;
use crate::intent::model::service::network::{Outside, PublishMode};
use crate::mutation::{self, Mutation};
use crate::name::Name;

/// The numbers from which nodes choose where nobody named one: 30000 to 32767, as in Swarm.
pub const CHOSEN_FIRST: u16 = 30_000;
/// How many there are.
pub const CHOSEN_COUNT: u16 = 2_768;

/// Returns `true` if a number may have been chosen by a node.
pub fn is_chosen(number: u16) -> bool {
    (CHOSEN_FIRST..CHOSEN_FIRST + CHOSEN_COUNT).contains(&number)
}

/// Every published port with those who want it, never nobody.
pub type Ports = BTreeMap<Outside, Vec<Claim>>;

/// A service that wants a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The service.
    pub service: ServiceId,
    /// The port of its tasks.
    pub target: u16,
    /// On which nodes it is open.
    pub mode: PublishMode,
    /// Since when the service wants it, in milliseconds since the Unix epoch by the clock of whoever wrote it.
    pub since_ms: u64,
}

/// A port cannot be published. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    /// Another service has it. Clients know the words.
    #[error(
        "port '{port}' is already in use by service '{service}' ({id}) as {}: publish another one, or take it from that \
         service first",
        if *mode == PublishMode::Host { "a host-published port" } else { "an ingress port" }
    )]
    Taken {
        /// The port.
        port: u16,
        /// The service that has it.
        service: Name,
        /// That service's id.
        id: ServiceId,
        /// How it is published.
        mode: PublishMode,
    },
    /// All numbers from which nodes choose are taken.
    #[error("no port is left between {CHOSEN_FIRST} and {}: name one, as in -p 8080:80", CHOSEN_FIRST + CHOSEN_COUNT - 1)]
    NoneLeft,
}

/// Returns who wants each port: first who wrote it first. A service that was rolled back to a port which it had given
/// up comes after those that took it since.
pub fn ports(intent: &Intent) -> Ports {
    let mut ranked: BTreeMap<Outside, Vec<(bool, Claim)>> = BTreeMap::new();
    for service in intent.services() {
        for port in &intent.in_force(service).endpoint.ports {
            let Some(outside) = port.outside() else { continue };
            let written = service.spec.endpoint.has(outside);
            let since_ms = service.ports_ms.get(&outside).copied().unwrap_or(service.created_ms);
            let claim = Claim { service: service.id, target: port.target, mode: port.mode, since_ms };
            ranked.entry(outside).or_default().push((!written, claim));
        }
    }
    let in_order = |mut claims: Vec<(bool, Claim)>| {
        claims.sort_by_key(|(returned, claim)| (*returned, claim.since_ms, claim.service));
        if mutation::on(Mutation::PortStolen) {
            claims.reverse();
        }
        claims.into_iter().map(|(_, claim)| claim).collect()
    };
    ranked.into_iter().map(|(outside, claims)| (outside, in_order(claims))).collect()
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use proptest::prelude::*;

    use super::*;
    use crate::crdt::Actor;
    use crate::intent::model::service::Service;
    use crate::intent::model::service::network::{Port, Protocol};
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
        /// Whoever wrote what, and whatever a node heard first: all nodes know one owner of each port, who has wanted
        /// it for the longest time.
        #[test]
        fn every_node_gives_each_port_to_the_one_service_that_wrote_it_first(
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
    fn ports_without_a_number_and_of_sctp_belong_to_nobody() {
        let mut service = publishing(1, 1, &[(0, None), (8080, None)]);
        service.spec.endpoint.ports[1].protocol = Protocol::Sctp;
        assert_eq!(ports(&intent(&[service], &[])), Ports::new());
    }

    #[test]
    fn a_port_that_was_given_up_is_not_taken_back_by_a_rollback() {
        let mut back = publishing(1, 1, &[(8080, None)]);
        let kept = back.history_with(crate::intent::model::history::Ended::Completed, &back.spec);
        back.spec.endpoint.ports.clear();
        back.history = kept;
        back.revision = 2;
        let rollout =
            crate::intent::model::update::Rollout { id: crate::id::RolloutId(7), started_ms: 2, backward: false };
        back.rollout = Some(rollout);
        let mut planes = intent(&[back.clone()], &[]);
        let verdict = crate::intent::model::update::Verdict::RolledBack;
        let ruling =
            crate::intent::model::update::Ruling { service: back.id, rollout: rollout.id, verdict, task: None };
        planes.write_ruling(3, &ruling);
        assert_eq!(first(&ports(&planes)), [(8080, 1)].into());
        planes.write_service(4, &publishing(2, 4, &[(8080, None)]));
        let known = ports(&planes);
        let wants = |claims: &Vec<Claim>| claims.iter().map(|claim| claim.service.0[0]).collect::<Vec<_>>();
        assert_eq!(known.values().map(wants).collect::<Vec<_>>(), vec![vec![2, 1]]);
    }
}
