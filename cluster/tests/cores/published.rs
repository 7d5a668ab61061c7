//! Tests how published ports are allocated, and which service keeps a port after a partition.

mod exclusive;
mod https;

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{World, spec};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::network::{Outside, Port, Protocol, PublishMode};
use shoal_cluster::plan::ports::{PortError, is_chosen};
use shoal_cluster::{Command, CommandError, Receipt, ServiceId};

fn port(published: u16, mode: PublishMode) -> Port {
    Port { name: String::new(), protocol: Protocol::Tcp, target: 80, published, mode }
}

fn publishing(name: &str, published: u16) -> ServiceSpec {
    let mut spec = spec(name, 1);
    spec.endpoint.ports = vec![port(published, PublishMode::Ingress)];
    spec
}

fn create(world: &mut World, node: usize, spec: ServiceSpec) -> Result<ServiceId, CommandError> {
    match world.apply(node, Command::CreateService(spec))? {
        Receipt::Service { id, .. } => Ok(id),
        Receipt::Done => panic!("a service has an id"),
    }
}

fn update(
    world: &mut World,
    node: usize,
    id: ServiceId,
    change: impl Fn(&mut ServiceSpec),
) -> Result<(), CommandError> {
    let service = world.views(node).services.iter().find(|service| service.id == id).unwrap().clone();
    let mut spec = service.spec;
    change(&mut spec);
    world.apply(node, Command::UpdateService { id, version: service.index, spec }).map(drop)
}

/// Returns the services that claim a port, as each node sees them.
fn wanted(world: &mut World, outside: Outside) -> [Vec<ServiceId>; 3] {
    [0, 1, 2].map(|node| {
        let claims = world.views(node).ports.get(&outside).cloned().unwrap_or_default();
        claims.iter().map(|claim| claim.service).collect()
    })
}

#[test]
fn port_conflict_error_names_the_owner() {
    let mut world = World::settled(3);
    let web = create(&mut world, 0, publishing("web", 8080)).unwrap();
    world.run_until("all agree", World::agreed);

    let refused = create(&mut world, 1, publishing("other", 8080)).unwrap_err().to_string();
    let words = format!("port '8080' is already in use by service 'web' ({web}) as an ingress port");
    assert!(refused.starts_with(&words) && refused.contains("publish another"), "{refused}");

    let other = create(&mut world, 1, publishing("other", 8081)).unwrap();
    let refused = update(&mut world, 1, other, |spec| spec.endpoint.ports[0].published = 8080).unwrap_err();
    assert_matches!(refused, CommandError::Port(PortError::Taken { port: 8080, .. }));

    update(&mut world, 1, other, |spec| spec.endpoint.ports[0].protocol = Protocol::Udp).unwrap();
    update(&mut world, 0, web, |spec| spec.endpoint.ports[0].published = 8082).unwrap();
    world.run_until("all agree", World::agreed);
    update(&mut world, 1, other, |spec| spec.endpoint.ports[0] = port(8080, PublishMode::Ingress)).unwrap();

    let version = world.views(1).services.iter().find(|service| service.id == web).unwrap().index;
    let back = world.apply(1, Command::RollbackService { id: web, version, to: None }).unwrap_err().to_string();
    assert!(back.contains("cannot roll back service web to version 1: port '8080' is already in use"), "{back}");
}

#[test]
fn automatic_port_is_stable_and_unique() {
    let mut world = World::settled(3);
    let web = create(&mut world, 0, publishing("web", 0)).unwrap();
    let number = |world: &mut World| {
        let services = &world.views(0).services;
        services.iter().find(|service| service.id == web).unwrap().spec.endpoint.ports[0].published
    };
    let chosen = number(&mut world);
    assert!(is_chosen(chosen), "{chosen}");

    // A redeployed Compose file lists the port without a number again, next to another port.
    let ports = vec![port(chosen + 1, PublishMode::Ingress), port(0, PublishMode::Ingress)];
    update(&mut world, 0, web, |spec| spec.endpoint.ports = ports.clone()).unwrap();
    let service = world.views(0).services[0].clone();
    assert_eq!(service.spec.endpoint.ports[1].published, chosen);

    // No port is allocated twice.
    let mut all = BTreeSet::from([chosen, chosen + 1]);
    for name in ["a", "b", "c"] {
        let mut spec = publishing(name, 0);
        spec.endpoint.ports = vec![port(0, PublishMode::Ingress); 64];
        let id = create(&mut world, 0, spec).unwrap();
        let service = world.views(0).services.iter().find(|service| service.id == id).unwrap().clone();
        let numbers = service.spec.endpoint.ports.iter().map(|port| port.published);
        assert!(numbers.clone().all(is_chosen));
        all.extend(numbers);
    }
    assert_eq!(all.len(), 2 + 3 * 64);
}

/// The older service published the port later, so the newer service keeps the port.
#[test]
fn first_port_claim_wins_after_partition() {
    let mut world = World::settled(3);
    let old = create(&mut world, 0, spec("old", 1)).unwrap();
    world.run_until("all agree", World::agreed);

    world.side = BTreeSet::from([2]);
    let new = create(&mut world, 2, publishing("new", 8080)).unwrap();
    world.run(Duration::from_mins(1));
    update(&mut world, 0, old, |spec| spec.endpoint.ports = vec![port(8080, PublishMode::Ingress)]).unwrap();
    world.run(Duration::from_secs(1));
    assert_eq!(wanted(&mut world, (Protocol::Tcp, 8080)), [vec![old], vec![old], vec![new]]);

    world.side.clear();
    world.run_until("all agree", World::agreed);
    assert_eq!(wanted(&mut world, (Protocol::Tcp, 8080)), [0; 3].map(|_| vec![new, old]));

    // A service that waits for a port can still be updated, and gets the port when it becomes free.
    update(&mut world, 0, old, |spec| spec.replicas = 2).unwrap();
    world.apply(0, Command::RemoveService(new)).unwrap();
    world.run_until("all agree", World::agreed);
    assert_eq!(wanted(&mut world, (Protocol::Tcp, 8080)), [0; 3].map(|_| vec![old]));
}

#[test]
fn host_port_allows_one_task_per_node() {
    let mut world = World::settled(3);
    let mut spec = spec("web", 4);
    spec.endpoint.ports = vec![port(8080, PublishMode::Host)];
    let web = create(&mut world, 0, spec).unwrap();

    world.run_until("as many run as there are nodes", |world| {
        let views = world.views(0);
        views.names.services.get("web").is_some_and(|tasks| tasks.len() == 3)
    });
    let assignments = &world.views(0).assignments;
    let nodes: BTreeSet<_> = assignments.slots(&web).map(|(_, node)| node).collect();
    assert_eq!((assignments.slots(&web).count(), nodes.len()), (3, 3));
}

#[test]
fn port_with_an_address_waits_for_nodes_that_apply_it() {
    let mut world = World::in_previous_format(2);
    let limited = |name: &str, published, address: [u8; 4]| {
        let mut spec = publishing(name, published);
        spec.endpoint.ports[0].set_address(Some(address.into()));
        Command::CreateService(spec)
    };

    world.apply(0, limited("local", 8080, [127, 0, 0, 1])).unwrap();
    let refused = world.apply(0, limited("private", 8081, [192, 0, 2, 1]));
    assert_matches!(refused, Err(CommandError::FormatBehind { needs: 19, .. }));
}
