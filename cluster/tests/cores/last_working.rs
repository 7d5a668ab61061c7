//! Tests what rollbacks restore: the last version that worked, with its labels, but without a replaced secret.

mod history;
mod in_force;
mod restrictions;

use std::collections::BTreeMap;

use shoal_cluster::intent::model::canary::CANARY_LABEL;
use shoal_cluster::intent::model::deployment::{
    Deployed, Deployment, Replaced, Reversal, STACK_LABEL, Undo, reversible,
};
use shoal_cluster::intent::model::object::{DataKind, ObjectName};
use shoal_cluster::intent::model::release::ReleaseEvent;
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
use shoal_cluster::intent::model::service::{Reserved, ServiceSpec};
use shoal_cluster::intent::model::update::{FailureAction, Verdict};
use shoal_cluster::io::VersionError;
use shoal_cluster::limits::HISTORY_MAX;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::wire::extension::Extensible;
use shoal_cluster::{Command, CommandError, NewObject, ObjectId, TaskOrder};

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
    set_image(&mut web, release);
    web
}

fn set_image(spec: &mut ServiceSpec, release: u8) {
    set_release(spec, release);
    spec.task.image.reference = format!("web:{release}");
}

/// Returns a node that runs release 1, with a secret that consists of the byte 0.
fn running(pairs: &[(&str, &str)]) -> World {
    started(World::settled(1), pairs)
}

fn started(mut world: World, pairs: &[(&str, &str)]) -> World {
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
    try_roll_back(world, to).unwrap();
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
fn deployment_resumes_a_paused_update_whatever_else_it_changes() {
    let mut world = running(&[]);
    deploy(&mut world, 1, web(2, FailureAction::Pause, &[("run", "1")]));
    fail_release(&mut world, 2);
    scale(&mut world, 4);
    assert_eq!(world.verdict(0), Verdict::Paused);

    deploy(&mut world, 2, web(2, FailureAction::Pause, &[("run", "2")]));
    assert_eq!(world.verdict(0), Verdict::Progressing);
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

        let changes = reversible(&[&record], intent.encrypted(), |name| intent.service_named(name));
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
        assert_eq!(world.only_service(0).last_working(world.outcome(0)).task.env, ["1"]);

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

fn try_roll_back(world: &mut World, to: Option<u64>) -> Result<(), CommandError> {
    let service = world.only_service(0);
    world.apply(0, Command::RollbackService { id: service.id, version: service.index, to }).map(drop)
}

fn roll_back_stack(world: &mut World, id: u64) -> Result<(), CommandError> {
    world.apply(0, Command::RollbackStack(deployment(id))).map(drop)
}

/// Deploys a release, with its number as the ID of the deployment, and waits until it has completed.
fn release(world: &mut World, number: u8) {
    deploy(world, number.into(), web(number, FailureAction::Rollback, &[]));
    world.run(MINUTE);
}

fn update(world: &mut World, edit: impl FnOnce(&mut ServiceSpec)) {
    world.update(0, edit);
    world.run(MINUTE);
}

fn scale(world: &mut World, replicas: u32) {
    world.update(0, |spec| spec.replicas = replicas);
}

#[test]
fn rollback_returns_to_the_replicas_that_an_automatic_rollback_has_kept() {
    let later_changes: [fn(&mut World); 2] = [|world| scale(world, 2), |world| release(world, 3)];
    for change in later_changes {
        let mut world = running(&[("release", "1")]);
        deploy(&mut world, 1, ServiceSpec { replicas: 5, ..web(2, FailureAction::Rollback, &[("release", "2")]) });
        fail_release(&mut world, 2);
        assert_eq!(tasks(&world), [(1, 0); 5]);

        change(&mut world);
        world.run(MINUTE);
        roll_back(&mut world, None);
        assert_eq!(tasks(&world), [(1, 0); 5]);
        assert_eq!(world.only_service(0).spec.labels, labels(&[("release", "1")]));
    }
}

#[test]
fn rollback_does_not_return_to_the_other_settings_of_a_failed_version() {
    let mut world = running(&[]);
    let working = world.only_service(0).spec.clone();
    let failing = ServiceSpec {
        reserved: Reserved { nano_cpus: 0, memory_bytes: 1 << 20 },
        verbatim: [("Omitted".into(), "UpdateConfig".into())].into(),
        ..web(2, FailureAction::Rollback, &[])
    };
    deploy(&mut world, 1, failing);
    fail_release(&mut world, 2);
    release(&mut world, 3);
    world.run(MINUTE);

    roll_back(&mut world, None);
    assert_eq!(tasks(&world), [(1, 0); 3]);
    let restored = &world.only_service(0).spec;
    assert_eq!((restored.reserved, &restored.verbatim), (working.reserved, &working.verbatim));
}

#[test]
fn hotfix_does_not_return_to_a_rejected_release() {
    let rollbacks: [fn(&mut World); 5] = [
        |world| roll_back_stack(world, 2).unwrap(),
        |world| try_roll_back(world, None).unwrap(),
        |world| {
            release(world, 3);
            try_roll_back(world, Some(1)).unwrap();
        },
        |world| {
            try_roll_back(world, None).unwrap();
            scale(world, 2);
            scale(world, 3);
        },
        |world| {
            // The history has no version of release 1 with this secret.
            world.apply(0, replacement(7)).unwrap();
            world.run(MINUTE);
            roll_back_stack(world, 2).unwrap();
        },
    ];
    for (index, rollback) in rollbacks.into_iter().enumerate() {
        let mut world = running(&[]);
        release(&mut world, 2);
        rollback(&mut world);

        deploy(&mut world, 9, web(9, FailureAction::Rollback, &[]));
        fail_release(&mut world, 9);
        assert_eq!(world.releases(), [1; 3], "rollback {index}");

        roll_back_stack(&mut world, 9).unwrap();
        world.run(MINUTE);
        assert_eq!(world.releases(), [1; 3], "the record of the hotfix after rollback {index}");
    }
}

#[test]
fn hotfix_skips_a_rollback_to_a_release_that_never_worked() {
    let mut world = running(&[]);
    deploy(&mut world, 2, web(2, FailureAction::Pause, &[]));
    fail_release(&mut world, 2);
    release(&mut world, 3);
    try_roll_back(&mut world, None).unwrap();
    fail_release(&mut world, 2);
    assert_eq!(world.verdict(0), Verdict::Paused);

    deploy(&mut world, 9, web(9, FailureAction::Rollback, &[]));
    fail_release(&mut world, 9);
    assert_eq!(world.releases(), [1; 3]);
}

#[test]
fn resumed_rollback_does_not_return_to_the_rejected_release() {
    let mut world = running(&[]);
    release(&mut world, 2);
    try_roll_back(&mut world, None).unwrap();
    fail_release(&mut world, 1);
    assert_eq!(world.verdict(0), Verdict::Paused);

    world.update(0, |_| {});
    fail_release(&mut world, 1);
    assert_eq!(world.verdict(0), Verdict::Paused);
}

#[test]
fn rejected_canary_keeps_later_scaling() {
    let outcomes = [(FailureAction::Pause, 0), (FailureAction::Pause, 2), (FailureAction::Rollback, 2)];
    for (action, failing) in outcomes {
        let mut world = running(&[]);
        deploy(&mut world, 2, web(2, action, &[CANARY]));
        scale(&mut world, 4);
        fail_release(&mut world, failing);

        roll_back(&mut world, None);
        assert_eq!(world.releases(), [1; 4], "{action:?} with failing release {failing}");
        assert_eq!(world.only_service(0).spec.labels, labels(&[]));
    }
}

#[test]
fn rollback_leaves_an_unfinished_release_after_scaling() {
    for is_paused in [false, true] {
        let mut world = running(&[]);
        deploy(&mut world, 2, web(2, FailureAction::Pause, &[]));
        if is_paused {
            fail_release(&mut world, 2);
        }
        scale(&mut world, 4);

        roll_back(&mut world, None);
        assert_eq!(world.releases(), [1; 4], "paused: {is_paused}");
    }
}

#[test]
fn rollback_after_an_automatic_rollback_does_not_retry_the_failed_release() {
    let mut world = running(&[]);
    deploy(&mut world, 2, web(2, FailureAction::Rollback, &[]));
    scale(&mut world, 4);
    fail_release(&mut world, 2);

    roll_back(&mut world, None);
    assert_eq!(world.releases(), [1; 3]);
}

fn is_changed_since(result: &Result<(), CommandError>) -> bool {
    matches!(result, Err(CommandError::Version(VersionError::ChangedSince { .. })))
}

/// Returns a node on which deployment 2 has replaced release 1. The record of the deployment has this format.
fn with_second_release(format: u16) -> World {
    let world = if format == 17 {
        World::upgraded(include_str!("../recorded/format-17-deployment.txt"))
    } else {
        let mut world = running(&[]);
        release(&mut world, 2);
        world
    };

    assert_eq!(world.core(0).intent().deployments().changes(&deployment(2))[0].format(), format);
    world
}

#[test]
fn stack_rollback_refuses_to_undo_later_releases() {
    for (format, last) in [(17, 3), (17, 30), (18, 3), (18, 30)] {
        let mut world = with_second_release(format);
        for number in 3..=last {
            update(&mut world, |spec| set_image(spec, number));
        }

        let written = world.core(0).written();
        assert!(is_changed_since(&roll_back_stack(&mut world, 2)), "format {format}, release {last}");
        assert_eq!(world.core(0).written(), written);
    }
}

#[test]
fn stack_rollback_accepts_changes_that_it_does_not_undo() {
    let changes: [fn(&mut World); 5] = [
        |world| (2..=3).for_each(|replicas| scale(world, replicas)),
        |world| update(world, |spec| spec.task.force_update += 1),
        |world| roll_back(world, None),
        |world| {
            update(world, |spec| set_image(spec, 3));
            roll_back(world, None);
        },
        |world| {
            release(world, 3);
            roll_back_stack(world, 3).unwrap();
        },
    ];
    for format in [17, 18] {
        for (index, change) in changes.into_iter().enumerate() {
            let mut world = with_second_release(format);
            change(&mut world);
            world.run(MINUTE);

            assert_eq!(roll_back_stack(&mut world, 2), Ok(()), "format {format}, change {index}");
            world.run(MINUTE);
            assert_eq!(world.releases(), [1; 3], "format {format}, change {index}");
        }
    }
}

#[test]
fn stack_rollback_refuses_to_undo_later_scaling() {
    let mut world = running(&[]);
    deploy(&mut world, 2, ServiceSpec { replicas: 4, ..web(2, FailureAction::Rollback, &[]) });
    for replicas in [5, 6] {
        update(&mut world, |spec| spec.replicas = replicas);
    }
    let refusal = roll_back_stack(&mut world, 2);
    assert!(is_changed_since(&refusal));

    // A plain `service rollback` would only switch between 5 and 6 replicas.
    assert!(refusal.unwrap_err().to_string().contains("`shoal service rollback --to VERSION web`"));
    let before = world.only_service(0).history.last().unwrap().version;
    roll_back(&mut world, Some(before));
    assert_eq!(roll_back_stack(&mut world, 2), Ok(()));
    world.run(MINUTE);
    assert_eq!(world.releases(), [1; 3]);
}

#[test]
fn stack_rollback_undoes_a_repeated_deployment_as_a_whole() {
    let worker = |release, run| {
        let mut worker = ServiceSpec { labels: labels(&[("run", run)]), ..spec("worker", 1) };
        set_image(&mut worker, release);
        worker
    };

    // The second deployment leaves the worker alone, changes only its label, or brings another release.
    for (again, expected) in [(worker(2, "2"), 1), (worker(2, "3"), 1), (worker(3, "3"), 2)] {
        let mut world = running(&[]);
        world.apply(0, Command::CreateService(worker(1, "1"))).unwrap();
        world.run(MINUTE);

        for (id, spec) in [(2, worker(2, "2")), (3, again)] {
            history::start(&mut world, id);
            let current = world.core(0).intent().service_named(&spec.name).unwrap().clone();
            within(&mut world, id, Command::DeployService { id: current.id, version: current.index, spec });
            deploy(&mut world, id, web(2, FailureAction::Pause, &[]));
            within(&mut world, id, Command::RecordRelease(ReleaseEvent::Written));
            world.run_failing(MINUTE, |_, order| order.service_name.as_str() == "web" && release_of(order) == 2);
        }

        roll_back_stack(&mut world, 3).unwrap();
        world.run(MINUTE);
        assert_eq!(world.releases(), [1, 1, 1, expected]);
        assert_eq!(world.core(0).intent().deployments().is_empty(), expected == 1);
    }
}

#[test]
fn stack_rollback_leaves_a_service_outside_the_stack() {
    let mut world = running(&[]);
    release(&mut world, 2);
    let web = world.only_service(0);

    // Another service keeps the records of the stack.
    let other = ServiceSpec { labels: labels(&[]), ..spec("other", 0) };
    let stranger = ServiceSpec { labels: BTreeMap::new(), ..web.spec.clone() };
    for command in
        [Command::CreateService(other), Command::RemoveService(web.id), Command::CreateService(stranger.clone())]
    {
        world.apply(0, command).unwrap();
    }

    roll_back_stack(&mut world, 2).unwrap();
    assert_eq!(world.core(0).intent().service_named(&stranger.name).unwrap().spec, stranger);
}

#[test]
fn stack_rollback_restores_the_secret_in_other_stacks() {
    let mut world = running(&[]);
    let blog = Deployment { stack: ObjectName::new("blog").unwrap(), id: 1 };
    world.apply(0, Command::InDeployment { deployment: blog.clone(), command: Box::new(replacement(7)) }).unwrap();
    world.run(MINUTE);
    assert_eq!(tasks(&world), [(1, 7); 3]);

    world.apply(0, Command::RollbackStack(blog)).unwrap();
    world.run(MINUTE);
    assert_eq!(tasks(&world), [(1, 0); 3]);
}

#[test]
fn stack_rollback_mounts_the_replacement_of_a_dropped_secret() {
    let mut world = running(&[]);
    let mut without = web(2, FailureAction::Rollback, &[]);
    without.task.container.files.clear();
    deploy(&mut world, 2, without);
    world.run(MINUTE);
    world.apply(0, replacement(7)).unwrap();

    roll_back_stack(&mut world, 2).unwrap();
    world.run(MINUTE);
    assert_eq!(tasks(&world), [(1, 7); 3]);
}

#[test]
fn secret_stays_replaced_when_another_file_is_rolled_back() {
    for kind in [DataKind::Config, DataKind::Secret] {
        for is_automatic in [false, true] {
            let mut world = running(&[]);
            let id = ObjectId([2; 16]);
            let name = ObjectName::new("site").unwrap();
            let new = NewObject { id, name: name.clone(), labels: BTreeMap::new() };
            world.apply(0, Command::CreateData { kind, new, plain: Plain(vec![0]), is_template: false }).unwrap();
            let file = FileMount { kind, id, name, target: "site".into(), uid: 0, gid: 0, mode: 0o444 };
            update(&mut world, |spec| spec.task.container.files.push(file));
            let before = world.only_service(0).version;

            world.apply(0, Command::UpdateData { kind, id, plain: Plain(vec![1]) }).unwrap();
            world.apply(0, replacement(7)).unwrap();
            if is_automatic {
                let failing = world.only_service(0).revision;
                world.run_failing(MINUTE, |_, order| order.revision == failing);
            } else {
                world.run(MINUTE);
                roll_back(&mut world, Some(before));
            }

            assert_eq!(tasks(&world), [(1, 7); 3], "{kind:?}");
            let is_restored = world.all_containers().all(|order| order.spec.pinned(&id).is_none());
            assert_eq!(is_restored, kind == DataKind::Config);
        }
    }
}

#[test]
fn rollbacks_do_not_revive_a_secret_that_was_removed_while_a_manager_was_down() {
    let mut world = started(World::settled(3), &[]);
    world.crash(2);
    world.run(MINUTE);

    let mut without = web(2, FailureAction::Rollback, &[]);
    without.task.container.files.clear();
    within(&mut world, 2, replacement(1));
    deploy(&mut world, 2, without);
    world.run(MINUTE);
    world.apply(0, Command::RemoveData { kind: KIND, id: SECRET }).unwrap();
    assert!(world.core(0).intent().encrypted().has(&SECRET), "the contents stay for the missing manager");

    for refused in [try_roll_back(&mut world, None), roll_back_stack(&mut world, 2)] {
        let message = refused.unwrap_err().to_string();
        assert!(message.contains("secret key not found"), "{message}");
    }
    world.run(MINUTE);
    assert!(world.core(0).intent().data(KIND).is_empty());
}

#[test]
fn service_rollback_can_use_a_secret_that_its_deployment_has_pruned() {
    let mut world = running(&[]);
    let mut without = web(2, FailureAction::Rollback, &[]);
    without.task.container.files.clear();
    deploy(&mut world, 2, without);
    world.run(MINUTE);
    within(&mut world, 2, Command::RemoveData { kind: KIND, id: SECRET });

    roll_back(&mut world, None);
    assert_eq!(tasks(&world), [(1, 0); 3]);
}

#[test]
fn failed_update_pauses_if_the_secret_of_its_base_was_removed() {
    let mut world = running(&[]);
    scale(&mut world, 0);
    // No task proves this update, so the version with the secret stays the last version that worked.
    update(&mut world, |spec| spec.task.container.files.clear());
    world.apply(0, Command::RemoveData { kind: KIND, id: SECRET }).unwrap();

    world.update(0, |spec| {
        set_image(spec, 2);
        spec.replicas = 3;
    });
    fail_release(&mut world, 2);
    assert_eq!(world.verdict(0), Verdict::Paused);
}
