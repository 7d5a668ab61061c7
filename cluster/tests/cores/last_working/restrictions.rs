//! Tests that no rollback widens the access to a service.

use std::assert_matches;

use shoal_cluster::intent::model::object::NetworkSpec;
use shoal_cluster::intent::model::service::clients::ALLOW_LABEL;
use shoal_cluster::intent::model::service::https::options::BASIC_AUTH_LABEL;
use shoal_cluster::intent::model::service::network::{Attachment, Port, Protocol, PublishMode};

use super::*;

const ALLOW: (&str, &str) = (ALLOW_LABEL, "192.0.2.0/24");
const LOOPBACK: &str = "@127.0.0.1";

fn port(name: &str) -> Port {
    Port { name: name.into(), protocol: Protocol::Tcp, target: 80, published: 8080, mode: PublishMode::Ingress }
}

fn published(release: u8, name: &str, pairs: &[(&str, &str)]) -> ServiceSpec {
    let mut spec = web(release, FailureAction::Rollback, pairs);
    spec.endpoint.ports = vec![port(name)];
    spec
}

/// Returns a cluster in which release 1 is open to everyone.
fn open(world: World) -> World {
    let mut world = started(world, &[]);
    update(&mut world, |spec| spec.endpoint.ports = vec![port("")]);
    world
}

fn assert_restricted(world: &World) {
    let service = world.only_service(0);
    let spec = &service.spec;
    assert_eq!(spec.endpoint.ports, [port(LOOPBACK)]);
    assert!(spec.labels.contains_key(ALLOW_LABEL));
    assert_eq!(world.releases(), [1; 3]);
}

#[test]
fn automatic_rollback_keeps_restrictions_for_all_later_changes() {
    let mut world = open(World::settled(1));
    deploy(&mut world, 2, published(2, LOOPBACK, &[ALLOW]));
    fail_release(&mut world, 2);
    assert_eq!(world.verdict(0), Verdict::RollbackCompleted);
    assert_restricted(&world);
    assert!(world.only_service(0).kept_restrictions().unwrap().to_string().contains("port 8080/tcp on 127.0.0.1"));

    world.crash(0);
    world.start(0);
    world.run(MINUTE);
    assert_restricted(&world);

    // A failed update that widens access returns to the restrictions that were in force before it.
    deploy(&mut world, 3, published(3, "", &[]));
    fail_release(&mut world, 3);
    assert_restricted(&world);

    update(&mut world, |spec| spec.update.parallelism = 2);
    assert_restricted(&world);
}

#[test]
fn automatic_rollback_in_the_previous_format_has_the_result_of_the_previous_release() {
    let mut world = open(World::in_previous_format(2));
    deploy(&mut world, 2, published(2, LOOPBACK, &[]));
    fail_release(&mut world, 2);
    assert_eq!(world.only_service(0).spec.endpoint.ports, [port("")]);
}

#[test]
fn rollbacks_by_an_operator_keep_restrictions() {
    let rollbacks: [fn(&mut World); 3] =
        [|world| roll_back(world, None), |world| roll_back(world, Some(2)), |world| roll_back_stack(world, 2).unwrap()];
    for rollback in rollbacks {
        for pairs in [&[ALLOW][..], &[ALLOW, CANARY]] {
            let mut world = open(World::in_previous_format(2));
            deploy(&mut world, 2, published(2, LOOPBACK, pairs));
            world.run(MINUTE);
            rollback(&mut world);
            world.run(MINUTE);
            assert_restricted(&world);
        }
    }
}

#[test]
fn rollback_that_would_only_widen_access_is_refused() {
    let mut world = open(World::settled(1));
    update(&mut world, |spec| spec.endpoint.ports.clear());
    assert_matches!(try_roll_back(&mut world, None), Err(CommandError::Version(VersionError::OnlyWidens { .. })));
}

#[test]
fn stack_rollback_returns_a_moved_port_with_its_new_address() {
    let mut world = open(World::settled(1));
    release(&mut world, 2);
    let proxy = ServiceSpec { name: spec("proxy", 1).name, ..published(2, LOOPBACK, &[]) };
    within(&mut world, 2, Command::CreateService(proxy));

    roll_back_stack(&mut world, 2).unwrap();
    assert_eq!(world.only_service(0).spec.endpoint.ports, [port(LOOPBACK)]);
}

#[test]
fn stack_rollback_does_not_readmit_a_removed_user() {
    let users = |name: &str| Plain(format!("{name}:$2y$05${}\n", ".".repeat(53)).into_bytes());
    let id = ObjectId([2; 16]);
    let mut world = running(&[]);
    let new = NewObject { id, name: ObjectName::new("staff").unwrap(), labels: BTreeMap::new() };
    world.apply(0, Command::CreateData { kind: KIND, new, plain: users("former"), is_template: false }).unwrap();

    let pairs = [(HTTPS_LABEL, "app.test:80"), (BASIC_AUTH_LABEL, "staff")];
    update(&mut world, |spec| spec.labels = labels(&pairs));
    within(&mut world, 2, Command::UpdateData { kind: KIND, id, plain: users("ada") });
    deploy(&mut world, 2, web(2, FailureAction::Rollback, &pairs));

    roll_back_stack(&mut world, 2).unwrap();
    let contents = world.core(0).intent().encrypted().open(&id, &node_id(0), &HashSigner::Manager).unwrap();
    assert_eq!(contents.0, users("ada").0);
}

/// Returns a cluster in which release 1 is on the network `front`, and which has two internal networks.
fn with_networks() -> World {
    let mut world = started(World::settled(1), &[]);
    for (number, name, internal) in [(7, "front", false), (8, "vault", true), (9, "cache", true)] {
        let new = NewObject { id: ObjectId([number; 16]), name: ObjectName::new(name).unwrap(), labels: labels(&[]) };
        world.apply(0, Command::CreateNetwork { new, spec: NetworkSpec { internal, ..Default::default() } }).unwrap();
    }
    update(&mut world, |spec| spec.networks = attached(&["front"]));
    world
}

fn attached(names: &[&str]) -> Vec<Attachment> {
    names.iter().map(|name| Attachment::new(ObjectName::new(name).unwrap(), Vec::new())).collect()
}

#[test]
fn no_rollback_restores_outbound_access() {
    let rollbacks: [fn(&mut World); 3] = [
        |world| fail_release(world, 2),
        |world| {
            world.run(MINUTE);
            roll_back(world, None);
        },
        |world| {
            world.run(MINUTE);
            roll_back_stack(world, 2).unwrap();
        },
    ];
    for rollback in rollbacks {
        for (update, expected) in [(&["vault"][..], "vault"), (&["front", "vault"], "front")] {
            let mut world = with_networks();
            deploy(&mut world, 2, ServiceSpec { networks: attached(update), ..web(2, FailureAction::Rollback, &[]) });
            rollback(&mut world);
            world.run(MINUTE);
            assert_eq!(world.only_service(0).spec.networks, attached(&[expected]));
            assert_eq!(world.releases(), [1; 3]);
        }
    }
}

#[test]
fn internal_networks_return_while_outbound_access_does_not() {
    let mut world = with_networks();
    update(&mut world, |spec| spec.networks = attached(&["front", "cache", "vault"]));
    deploy(&mut world, 2, ServiceSpec { networks: attached(&["vault"]), ..web(2, FailureAction::Rollback, &[]) });
    fail_release(&mut world, 2);
    assert_eq!(world.only_service(0).spec.networks, attached(&["cache", "vault"]));
}

#[test]
fn stack_rollback_keeps_the_clients_of_an_isolated_service_connected() {
    let mut world = with_networks();
    let name = spec("db", 1).name;
    let db = ServiceSpec { name: name.clone(), networks: attached(&["front"]), ..web(1, FailureAction::Pause, &[]) };
    world.apply(0, Command::CreateService(db)).unwrap();

    for (name, networks) in [(name.as_str(), &["vault"][..]), ("web", &["front", "vault"])] {
        let service = world.core(0).intent().services().find(|service| service.spec.name.as_str() == name).unwrap();
        let spec = ServiceSpec { networks: attached(networks), ..service.spec.clone() };
        let command = Command::DeployService { id: service.id, version: service.index, spec };
        within(&mut world, 2, command);
    }

    roll_back_stack(&mut world, 2).unwrap();
    assert!(world.core(0).intent().services().all(|service| service.spec.networks.contains(&attached(&["vault"])[0])));
}
