//! Tests that variables and commands are stored encrypted, and which nodes can decrypt them.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use shoal_cluster::intent::conflict::Written;
use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::intent::model::deployment::{Deployment, STACK_LABEL};
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::intent::model::service::health::{HealthCheck, HealthTest};
use shoal_cluster::intent::model::service::{Mode, RestartCondition, Service, ServiceSpec, SpecError};
use shoal_cluster::intent::trust::keyring::Purpose;
use shoal_cluster::reports::waits::Wait;
use shoal_cluster::wire::extension::FORMAT;
use shoal_cluster::{Command, CommandError, TaskId, TrustCommand};

use crate::support::{World, node_id, spec};

const PASSWORD: &str = "first-password";

fn settle(world: &mut World) {
    world.run(Duration::from_secs(30));
}

/// Returns a cluster in which only node 0 is a manager.
fn with_workers(workers: usize) -> World {
    let mut world = World::settled(workers + 1);
    settle(&mut world);
    for number in 1..=workers {
        world.apply(0, Command::Trust(TrustCommand::Demote(node_id(number)))).unwrap();
    }
    settle(&mut world);
    world
}

/// Returns a service that has the password in every place that is encrypted.
fn database(constraint: &str) -> ServiceSpec {
    let mut db = spec("db", 1);
    db.labels.insert(STACK_LABEL.into(), "shop".into());
    db.task.env = vec![format!("PASSWORD={PASSWORD}"), format!("COPY={PASSWORD}"), "UNSET".into()];
    db.task.command = vec!["serve".into(), PASSWORD.into()];
    db.task.args = vec!["--password".into(), PASSWORD.into()];
    db.task.health = Some(HealthCheck::new(HealthTest::Shell(format!("ping {PASSWORD}"))));
    constrain(&mut db, constraint);
    db
}

fn constrain(spec: &mut ServiceSpec, constraint: &str) {
    spec.placement.constraints = vec![Constraint::parse(constraint).unwrap()];
}

fn create(world: &mut World, spec: ServiceSpec) {
    world.apply(0, Command::CreateService(spec)).unwrap();
    settle(world);
}

fn shown(world: &mut World, node: usize) -> Service {
    world.views(node).services[0].clone()
}

/// Returns the update that a client makes of the spec that it reads.
fn edited(world: &mut World, node: usize, edit: impl FnOnce(&mut ServiceSpec)) -> Command {
    let Service { id, index, mut spec, .. } = shown(world, node);
    edit(&mut spec);
    Command::UpdateService { id, version: index, spec }
}

fn update(world: &mut World, node: usize, edit: impl FnOnce(&mut ServiceSpec)) {
    let command = edited(world, node, edit);
    world.apply(node, command).unwrap();
    settle(world);
}

fn set_password(spec: &mut ServiceSpec, password: &str) {
    spec.task.env[0] = format!("PASSWORD={password}");
}

fn tasks(world: &World) -> BTreeSet<TaskId> {
    world.all_containers().map(|order| order.id).collect()
}

fn is_on_disk(world: &World, node: usize, text: &str) -> bool {
    world.nodes[node].disk.iter().any(|record| record.windows(text.len()).any(|bytes| bytes == text.as_bytes()))
}

/// Returns a cluster that has reached the current format with a service from the previous format.
fn upgraded_with(spec: ServiceSpec) -> World {
    let mut world = World::in_previous_format(2);
    create(&mut world, spec);
    assert!(!world.only_service(0).spec.task.has_ciphertext());

    world.apply(0, Command::HoldFormat(false)).unwrap();
    world.run_until("the format is raised", |world| world.agreed() && world.core(0).intent().format() == FORMAT);
    world
}

#[test]
fn worker_decrypts_only_the_service_that_it_runs() {
    let mut world = with_workers(2);
    let db = database("node.hostname==node-1");
    create(&mut world, db.clone());

    assert_eq!(shown(&mut world, 0).spec, db);
    assert_eq!(world.nodes[1].containers.values().map(|order| &order.spec).collect::<Vec<_>>(), [&db.task]);
    assert_eq!(shown(&mut world, 2).spec, world.only_service(2).spec);
    assert!((0..3).all(|node| !is_on_disk(&world, node, PASSWORD)));

    world.apply(0, Command::Trust(TrustCommand::Promote(node_id(2)))).unwrap();
    settle(&mut world);
    assert_eq!(shown(&mut world, 2).spec, db);
}

#[test]
fn equal_values_have_different_ciphertexts() {
    let mut world = World::settled(1);
    for name in ["one", "other"] {
        let mut service = spec(name, 1);
        service.task.env = vec!["A=true".into(), "B=true".into(), "C=false".into()];
        create(&mut world, service);
    }

    let variables = world.core(0).intent().services().flat_map(|service| &service.spec.task.env);
    let values: BTreeSet<&str> = variables.map(|variable| &variable[2..]).collect();
    assert_eq!(values.len(), 6);
    assert_eq!(values.iter().map(|value| value.len()).collect::<BTreeSet<_>>().len(), 1);
}

#[test]
fn unchanged_values_keep_their_revision() {
    let mut world = World::settled(1);
    create(&mut world, database("node.role==manager"));
    let first = world.only_service(0);
    let running = tasks(&world);

    update(&mut world, 0, |spec| spec.replicas = 2);
    assert!(running.is_subset(&tasks(&world)));

    update(&mut world, 0, |spec| set_password(spec, "second"));
    let second = world.only_service(0);
    assert_ne!(second.revision, first.revision);
    assert_eq!(second.spec.task.env[1..], first.spec.task.env[1..]);

    update(&mut world, 0, |spec| set_password(spec, PASSWORD));
    assert_eq!(world.only_service(0).revision, first.revision);
}

#[test]
fn worker_restarts_and_fails_over_without_a_manager() {
    let mut world = with_workers(2);
    let db = database("node.role==worker");
    create(&mut world, db.clone());
    let (first, standby) = if world.nodes[1].containers.is_empty() { (2, 1) } else { (1, 2) };

    world.crash(0);
    world.nodes[first].containers.clear();
    world.restart(first);
    world.run_until("the task runs again", |world| world.all_containers().any(|order| order.spec == db.task));

    world.crash(first);
    world.run(Duration::from_mins(1));
    world.apply(standby, Command::TakeOver).unwrap();
    world.run_until("the task has moved", |world| world.all_containers().any(|order| order.spec == db.task));
}

#[test]
fn task_waits_for_its_key() {
    let mut world = with_workers(3);
    let db = database("node.role==worker");
    create(&mut world, db.clone());
    let last = (1..=3).find(|node| shown(&mut world, *node).spec != db).unwrap();

    for node in (0..=3).filter(|node| *node != last) {
        world.crash(node);
    }
    world.run(Duration::from_mins(1));
    world.apply(last, Command::TakeOver).unwrap();
    settle(&mut world);
    assert_eq!(world.views(last).waits.values().collect::<Vec<_>>(), [&Wait::Key]);
    assert_eq!(world.nodes[last].started, 0);

    world.start(0);
    world.run_until("the task runs", |world| world.all_containers().any(|order| order.spec == db.task));
}

#[test]
fn earlier_key_does_not_decrypt_a_new_value() {
    let mut world = with_workers(1);
    create(&mut world, database("node.role==worker"));

    // The worker keeps its key while it is down.
    world.crash(1);
    settle(&mut world);
    update(&mut world, 0, |spec| {
        constrain(spec, "node.role==manager");
        set_password(spec, "second");
    });
    let task = world.only_service(0).spec.task;
    let encrypted = &world.views(0).encrypted;
    assert!(encrypted.all_handed().any(|(_, grant)| matches!(grant.purpose, Purpose::Values(_))));
    assert!(!encrypted.can_decrypt_values(&task, &node_id(1)));

    world.start(1);
    world.run(Duration::from_mins(2));
    assert!(world.views(1).encrypted.all_handed().all(|(_, grant)| matches!(grant.purpose, Purpose::Ring(_))));
}

#[test]
fn concurrent_updates_conflict_only_if_their_values_differ() {
    for (theirs, has_conflict) in [("second", false), ("third", true)] {
        let mut world = World::settled(2);
        create(&mut world, database("node.role==manager"));
        world.side.insert(1);
        update(&mut world, 0, |spec| set_password(spec, "second"));
        update(&mut world, 1, |spec| set_password(spec, theirs));
        world.heal();

        assert_eq!(shown(&mut world, 0).spec.task.env[0], format!("PASSWORD={theirs}"));
        let conflicts = &world.views(0).conflicts;
        assert_eq!(conflicts.len(), usize::from(has_conflict));
        for conflict in conflicts {
            for version in &conflict.versions {
                assert_matches!(version.written(&conflict.key), Written::Service(it) if !it.spec.task.has_ciphertext());
            }
        }
    }
}

#[test]
fn first_encryption_does_not_undo_a_concurrent_change() {
    let mut world = upgraded_with(database("node.role==manager"));
    settle(&mut world);
    // Both sides of the partition need the same ring, which this service creates.
    let mut other = spec("other", 0);
    other.task.env = vec!["A=1".into()];
    create(&mut world, other);
    let id = world.views(0).services.named("other").unwrap().id;
    world.apply(0, Command::RemoveService(id)).unwrap();
    settle(&mut world);

    world.side.insert(1);
    update(&mut world, 1, |spec| set_password(spec, "rotated"));
    update(&mut world, 0, |spec| spec.task.image.reference = "db:2".into());
    world.heal();

    let task = shown(&mut world, 0).spec.task;
    assert_eq!((task.env[0].as_str(), task.image.reference.as_str()), ("PASSWORD=rotated", "db:2"));
}

#[test]
fn rollback_of_a_first_encryption_returns_to_the_revision_that_ran() {
    let mut world = upgraded_with(database("node.role==manager"));
    let revision = world.only_service(0).revision;

    let deployment = Deployment { stack: ObjectName::new("shop").unwrap(), id: 1 };
    let command = Box::new(edited(&mut world, 0, |spec| spec.task.image.reference = "db:2".into()));
    world.apply(0, Command::InDeployment { deployment: deployment.clone(), command }).unwrap();
    world.apply(0, Command::RollbackStack(deployment)).unwrap();
    assert_eq!(world.only_service(0).revision, revision);
}

#[test]
fn existing_service_is_encrypted_when_its_tasks_are_replaced() {
    let db = database("node.role==manager");
    let mut world = upgraded_with(db.clone());
    let first = world.only_service(0);
    let running = tasks(&world);

    update(&mut world, 0, |spec| spec.replicas = 2);
    assert_eq!(world.only_service(0).revision, first.revision);
    assert!(running.is_subset(&tasks(&world)));

    update(&mut world, 0, |spec| spec.task.force_update += 1);
    let Service { id, index, spec, .. } = world.only_service(0);
    assert!(spec.task.has_ciphertext());
    assert!(world.all_containers().all(|order| order.spec.env == db.task.env && order.spec.force_update == 1));

    world.apply(0, Command::RollbackService { id, version: index, to: None }).unwrap();
    assert_eq!(world.only_service(0).revision, first.revision);
}

#[test]
fn service_that_is_too_large_to_encrypt_stays_updatable() {
    let mut large = spec("large", 1);
    large.task.env = vec![format!("A={}", "x".repeat(30_000))];
    let mut world = upgraded_with(large);
    update(&mut world, 0, |spec| spec.task.force_update += 1);

    let command = edited(&mut world, 0, |spec| spec.task.env.push(format!("PASSWORD={PASSWORD}")));
    assert_matches!(world.apply(0, command), Err(CommandError::Spec(SpecError::TooLarge { .. })));
}

#[test]
fn stack_rollback_restores_encrypted_values() {
    let db = database("node.role==manager");
    for is_upgraded in [false, true] {
        let mut world = if is_upgraded { upgraded_with(db.clone()) } else { World::settled(1) };
        if !is_upgraded {
            create(&mut world, db.clone());
        }

        let deployment = Deployment { stack: ObjectName::new("shop").unwrap(), id: 1 };
        let command = Box::new(edited(&mut world, 0, |spec| set_password(spec, "second-password")));
        world.apply(0, Command::InDeployment { deployment: deployment.clone(), command }).unwrap();
        settle(&mut world);
        assert!(!is_on_disk(&world, 0, "second-password"));
        assert_eq!(world.views(0).deployments.changes(&deployment)[0].change.spec(), Some(&db));

        // The deployment has not changed this variable, even if it has encrypted it.
        update(&mut world, 0, |spec| spec.task.env[1] = "COPY=later".into());
        world.apply(0, Command::RollbackStack(deployment)).unwrap();
        assert_eq!(shown(&mut world, 0).spec.task.env[..2], [db.task.env[0].as_str(), "COPY=later"]);
    }
}

#[test]
fn first_encryption_does_not_block_a_stack_rollback() {
    let db = database("node.role==manager");
    let mut world = World::in_previous_format(2);
    create(&mut world, db.clone());

    let deployment = Deployment { stack: ObjectName::new("shop").unwrap(), id: 1 };
    let command = Box::new(edited(&mut world, 0, |spec| set_password(spec, "second")));
    world.apply(0, Command::InDeployment { deployment: deployment.clone(), command }).unwrap();
    world.apply(0, Command::HoldFormat(false)).unwrap();
    settle(&mut world);
    update(&mut world, 0, |spec| spec.task.force_update += 1);

    world.apply(0, Command::RollbackStack(deployment)).unwrap();
    assert!(world.only_service(0).spec.task.has_ciphertext());
    assert_eq!(shown(&mut world, 0).spec.task.env, db.task.env);
}

#[test]
fn run_of_a_scheduled_job_refers_to_the_decrypted_spec() {
    let mut job = database("node.role==manager");
    job.mode = Mode::ReplicatedJob { concurrent: 1 };
    job.task.restart.condition = RestartCondition::None;
    job.labels.insert("shoal.schedule".into(), "* * * * *".into());

    let mut world = World::settled(1);
    create(&mut world, job.clone());
    world.run_until("the job runs", |world| world.all_containers().any(|order| order.spec == job.task));

    let job = shown(&mut world, 0);
    assert_eq!(job.scheduled.as_ref().unwrap().runs.recent[0].spec, job.spec_revision());
}
