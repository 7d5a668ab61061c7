//! Tests what rollbacks restore: the last version that worked, with its labels, but without a replaced secret.

use std::collections::BTreeMap;

use shoal_cluster::intent::model::canary::CANARY_LABEL;
use shoal_cluster::intent::model::deployment::{Deployed, Deployment, Replaced, Reversal, STACK_LABEL, Undo};
use shoal_cluster::intent::model::object::{DataKind, ObjectName};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
use shoal_cluster::intent::model::table::Table;
use shoal_cluster::intent::model::update::{FailureAction, Verdict};
use shoal_cluster::limits::HISTORY_MAX;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, NewObject, ObjectId, TaskOrder};

use crate::support::releases::{MINUTE, release_of, set_release};
use crate::support::{World, node_id, spec};

const SECRET: ObjectId = ObjectId([1; 16]);
const KIND: DataKind = DataKind::Secret;
const CANARY: (&str, &str) = (CANARY_LABEL, "1");

fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    let all = pairs.iter().chain(&[(STACK_LABEL, "shop")]);
    all.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn web(release: u8, action: FailureAction, pairs: &[(&str, &str)]) -> ServiceSpec {
    let mut web = ServiceSpec { labels: labels(pairs), ..spec("web", 3) };
    let name = ObjectName::new("key").unwrap();
    let file = FileMount { kind: KIND, id: SECRET, name, target: "key".into(), uid: 0, gid: 0, mode: 0o444 };
    web.task.container.files = vec![file];
    web.update.failure_action = action;
    set_release(&mut web, release);
    web
}

/// Returns a node that runs release 1, with a secret that consists of the byte 0.
fn running(pairs: &[(&str, &str)]) -> World {
    let mut world = World::newest(1);
    world.run(MINUTE);
    let new = NewObject { id: SECRET, name: ObjectName::new("key").unwrap(), labels: BTreeMap::new() };
    world.apply(0, Command::CreateData { kind: KIND, new, plain: Plain(vec![0]), is_template: false }).unwrap();
    world.apply(0, Command::CreateService(web(1, FailureAction::Rollback, pairs))).unwrap();
    world.run(MINUTE);
    world
}

fn deployment(id: u64) -> Deployment {
    Deployment { stack: ObjectName::new("shop").unwrap(), id }
}

fn within(world: &mut World, id: u64, command: Command) {
    world.apply(0, Command::InDeployment { deployment: deployment(id), command: Box::new(command) }).unwrap();
}

fn deploy(world: &mut World, id: u64, spec: ServiceSpec) {
    let current = world.only_service(0);
    within(world, id, Command::DeployService { id: current.id, version: current.index, spec });
}

fn replacement(byte: u8) -> Command {
    Command::UpdateData { kind: KIND, id: SECRET, plain: Plain(vec![byte]) }
}

fn roll_back(world: &mut World, to: Option<u64>) {
    let service = world.only_service(0);
    world.apply(0, Command::RollbackService { id: service.id, version: service.index, to }).unwrap();
    world.run(MINUTE);
}

fn fail_release(world: &mut World, release: u8) {
    world.run_failing(MINUTE, |_, order| release_of(order) == release);
}

fn secret_of(world: &World, order: &TaskOrder) -> u8 {
    let encrypted = world.core(0).intent().encrypted();
    let content = encrypted.mounted(&order.spec, &SECRET).unwrap();
    encrypted.open_version(&content, &node_id(0), &HashSigner::Manager).unwrap().0[0]
}

/// Returns the release and the secret of each container.
fn tasks(world: &World) -> Vec<(u8, u8)> {
    world.all_containers().map(|order| (release_of(order), secret_of(world, order))).collect()
}

#[test]
fn automatic_rollback_restores_labels_and_routes() {
    let before = [(HTTPS_LABEL, "app.test:80"), ("removed", "1")];
    let mut world = running(&before);
    deploy(&mut world, 1, web(2, FailureAction::Rollback, &[(HTTPS_LABEL, "new.test:3000"), ("added", "1")]));
    fail_release(&mut world, 2);
    assert_eq!(world.verdict(0), Verdict::RollbackCompleted);

    let steps: [fn(&mut World); 3] = [
        |_| {},
        |world| {
            world.crash(0);
            world.start(0);
        },
        |world| world.update(0, |spec| spec.replicas = 2),
    ];
    for step in steps {
        step(&mut world);
        let service = world.only_service(0);
        let routes: Vec<_> = service.https_claims().map(|(route, target, _)| (route.host, target.port)).collect();
        assert_eq!(routes, [("app.test".to_owned(), 80)]);
        assert_eq!(service.spec.labels, labels(&before));
    }
    assert!(world.only_service(0).history[0].spec.labels.contains_key("added"), "the history has the failed version");
}

#[test]
fn automatic_rollback_keeps_labels_that_the_update_did_not_set() {
    let mut world = running(&[]);
    deploy(&mut world, 1, web(2, FailureAction::Rollback, &[CANARY, ("release", "2")]));
    world.update(0, |spec| {
        spec.labels.insert("alone".into(), "1".into());
    });
    world.update(0, |spec| set_release(spec, 3));
    fail_release(&mut world, 3);

    assert_eq!(world.only_service(0).spec.labels, labels(&[CANARY, ("alone", "1")]));
}

#[test]
fn stack_rollback_skips_an_unfinished_release_in_a_record_of_format_16() {
    for (second_completes, expected) in [(false, "1"), (true, "2")] {
        let mut world = running(&[("release", "1")]);
        deploy(&mut world, 1, web(2, FailureAction::Pause, &[("release", "2")]));
        let second = world.only_service(0).spec.clone();
        if second_completes {
            world.run(MINUTE);
        }
        deploy(&mut world, 2, web(3, FailureAction::Pause, &[("release", "3")]));
        world.run(MINUTE);
        assert_eq!(world.verdict(0), Verdict::Completed);

        // Format 16 records the spec that the deployment replaces, even if its rollout is in progress.
        let service = world.only_service(0);
        let intent = world.core(0).intent();
        let change = Deployed::UpdatedService(Replaced::new(second, Some(&service.spec)));
        let record = Undo { change, has_marks: false, ..intent.deployments().changes(&deployment(2))[0].clone() };
        let table: Table<Undo> = [record].into_iter().collect();

        let changes = table.reversible(&deployment(2), intent.encrypted(), |name| intent.service_named(name));
        let Reversal::Update(spec) = changes[0].reversal(Some(&service.spec), false) else { panic!("{changes:?}") };
        assert_eq!(spec.task.env, [expected]);
        assert_eq!(spec.labels, labels(&[("release", expected)]));
    }
}

#[test]
fn stack_rollback_skips_every_release_that_did_not_finish() {
    for (pairs, failing) in [(&[CANARY, ("release", "2")][..], 0), (&[("release", "2")], 2)] {
        let mut world = running(&[("release", "1")]);
        deploy(&mut world, 1, web(2, FailureAction::Pause, pairs));
        fail_release(&mut world, failing);
        assert_ne!(world.verdict(0), Verdict::Completed);
        assert_eq!(world.only_service(0).last_working(world.verdict(0)).task.env, ["1"]);

        deploy(&mut world, 2, web(3, FailureAction::Pause, pairs));
        world.run(MINUTE);
        world.apply(0, Command::RollbackStack(deployment(2))).unwrap();
        world.run(MINUTE);
        assert_eq!(world.releases(), [1; 3]);
        assert_eq!(world.only_service(0).spec.labels["release"], "1");
    }
}

#[test]
fn secret_stays_replaced_when_a_canary_is_rolled_back() {
    let rollbacks: [fn(&mut World); 3] = [
        |world| roll_back(world, None),
        |world| fail_release(world, 2),
        |world| {
            world.apply(0, Command::RollbackStack(deployment(1))).unwrap();
        },
    ];
    for rollback in rollbacks {
        let mut world = running(&[]);
        deploy(&mut world, 1, web(2, FailureAction::Rollback, &[CANARY]));
        world.run(MINUTE);
        world.apply(0, replacement(7)).unwrap();

        rollback(&mut world);
        world.run(MINUTE);
        assert_eq!(tasks(&world), [(1, 7); 3]);
    }
}

#[test]
fn secret_stays_replaced_when_the_update_after_it_fails() {
    let mut world = running(&[]);
    for release in 10..10 + HISTORY_MAX as u8 {
        world.update(0, |spec| set_release(spec, release));
    }
    world.apply(0, replacement(7)).unwrap();
    world.update(0, |spec| set_release(spec, 2));
    fail_release(&mut world, 2);
    assert_eq!(tasks(&world), [(1, 7); 3]);

    // The retry is stored with a history that is full.
    deploy(&mut world, 1, web(2, FailureAction::Rollback, &[]));
    fail_release(&mut world, 2);
    assert_eq!(tasks(&world), [(1, 7); 3]);
}

#[test]
fn rollback_to_an_older_release_keeps_a_replaced_secret() {
    let mut world = running(&[]);
    world.update(0, |spec| set_release(spec, 2));
    world.run(MINUTE);
    world.apply(0, replacement(7)).unwrap();
    world.run(MINUTE);

    roll_back(&mut world, Some(1));
    assert_eq!(tasks(&world), [(1, 7); 3]);
}

#[test]
fn replacement_itself_can_be_rolled_back() {
    let mut world = running(&[]);
    let original = world.only_service(0).revision;
    world.apply(0, replacement(7)).unwrap();
    world.run_failing(MINUTE, |_, order| order.revision != original);
    assert_eq!(tasks(&world), [(1, 0); 3]);

    // The rollback of a later update must not try the rejected secret again.
    world.update(0, |spec| set_release(spec, 2));
    fail_release(&mut world, 2);
    assert_eq!(tasks(&world), [(1, 0); 3]);

    world.apply(0, replacement(8)).unwrap();
    world.run(MINUTE);
    roll_back(&mut world, Some(1));
    assert_eq!(tasks(&world), [(1, 0); 3]);
}

#[test]
fn stack_rollback_does_not_depend_on_clocks() {
    for (is_replaced, clock_error_ms, expected) in [(true, -3_600_000, 7), (false, 3_600_000, 0)] {
        let mut world = running(&[]);
        within(&mut world, 1, replacement(1));
        deploy(&mut world, 1, web(2, FailureAction::Rollback, &[]));
        world.run(MINUTE);

        world.clock_error_ms = clock_error_ms;
        if is_replaced {
            world.apply(0, replacement(7)).unwrap();
            world.run(MINUTE);
        }
        world.apply(0, Command::RollbackStack(deployment(1))).unwrap();
        world.run(MINUTE);
        assert_eq!(tasks(&world), [(1, expected); 3]);
    }
}
