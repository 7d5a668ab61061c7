//! Tests tasks that exit with code 0, and the failures of a node that was cut off.

use std::time::Duration;

use shoal_cluster::address::Protocol;
use shoal_cluster::intent::model::service::network::{Port, PublishMode};
use shoal_cluster::intent::model::service::{Mode, RestartCondition, Service, ServiceSpec};
use shoal_cluster::intent::model::update::{FailureAction, UpdateOrder, Verdict};
use shoal_cluster::reports::attempts::Next;
use shoal_cluster::reports::listening::{Families, Listener};
use shoal_cluster::reports::stop::StopReason;
use shoal_cluster::reports::task::{End, TaskState};
use shoal_cluster::{Command, Input, TaskEvent, TaskId};

use crate::support::{World, node_id, spec};

const SECOND: Duration = Duration::from_secs(1);

/// A variable in the environment of tasks that exit at once.
const EXITS: &str = "EXITS=1";

fn app(replicas: u32, condition: RestartCondition) -> ServiceSpec {
    let mut spec = spec("app", replicas);
    spec.task.restart.condition = condition;
    spec.update.monitor_ms = 5_000;
    spec
}

fn deployed(nodes: usize, spec: ServiceSpec) -> World {
    let mut world = World::settled(nodes);
    world.apply(0, Command::CreateService(spec)).unwrap();
    world.run(SECOND * 10);
    world
}

fn service(world: &mut World) -> Service {
    world.views(0).services[0].clone()
}

fn update(world: &mut World, edit: impl FnOnce(&mut ServiceSpec)) {
    let Service { id, index: version, mut spec, .. } = service(world);
    edit(&mut spec);
    world.apply(0, Command::UpdateService { id, version, spec }).unwrap();
}

fn verdict(world: &mut World) -> Verdict {
    let id = service(world).id;
    world.views(0).verdict(&id)
}

fn next(world: &mut World) -> Option<Next> {
    world.views(0).attempts.values().next().map(|past| past.next)
}

fn containers(world: &World) -> usize {
    world.nodes.iter().map(|node| node.containers.len()).sum()
}

fn only_task(world: &World) -> TaskId {
    *world.nodes[0].containers.keys().next().unwrap()
}

fn exit(world: &mut World, node: usize, id: TaskId, code: i32) {
    world.nodes[node].containers.remove(&id);
    world.input(node, Input::Task(TaskEvent::Ended { id, exit_code: Some(code), error: String::new() }));
}

/// Runs for 20 s, in which the tasks with [`EXITS`] on these nodes exit with `code`. Returns their number.
fn run_exiting(world: &mut World, nodes: &[usize], code: i32) -> usize {
    let mut exits = 0;
    for _ in 0..40 {
        world.run(SECOND / 2);
        for node in nodes {
            for (id, order) in world.nodes[*node].containers.clone() {
                if order.spec.env.iter().any(|variable| variable == EXITS) {
                    exit(world, *node, id, code);
                    exits += 1;
                }
            }
        }
    }
    exits
}

#[test]
fn update_of_a_server_to_a_version_that_exits_fails_every_time() {
    for condition in [RestartCondition::OnFailure, RestartCondition::None] {
        for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
            for action in [FailureAction::Pause, FailureAction::Rollback] {
                for (mode, replicas) in [(Mode::Replicated, 1), (Mode::Replicated, 3), (Mode::Global, 1)] {
                    let mut spec = ServiceSpec { mode, ..app(replicas, condition) };
                    spec.update.order = order;
                    spec.update.failure_action = action;
                    check_bad_updates(spec);
                }
            }
        }
    }
}

fn check_bad_updates(spec: ServiceSpec) {
    let case = format!("{:?} {} {:?} {:?}", spec.mode, spec.replicas, spec.task.restart.condition, spec.update);
    let pauses = spec.update.failure_action == FailureAction::Pause;
    let lost = usize::from(pauses && spec.update.order == UpdateOrder::StopFirst);
    let mut world = deployed(2, spec);
    let wanted = containers(&world);

    // The forced updates outlast the history of tasks.
    for force_update in [0, 0, 1, 2, 3, 4, 5] {
        update(&mut world, |spec| {
            spec.task.env = vec![EXITS.to_owned()];
            spec.task.force_update = force_update;
        });
        let exits = run_exiting(&mut world, &[0, 1], 0);

        let expected = if pauses { Verdict::Paused } else { Verdict::RollbackCompleted };
        assert_eq!((verdict(&mut world), containers(&world)), (expected, wanted - lost), "{force_update} {case}");
        assert!(exits == 1 || (pauses && force_update == 0), "{exits} exits in {case}");
    }

    update(&mut world, |spec| spec.task.env = vec!["FIXED=1".to_owned()]);
    world.run(SECOND * 30);
    assert_eq!((verdict(&mut world), containers(&world)), (Verdict::Completed, wanted), "{case}");
}

#[test]
fn task_that_exits_after_the_update_has_paused_is_given_up_too() {
    let mut spec = app(2, RestartCondition::OnFailure);
    spec.update.parallelism = 2;
    let mut world = deployed(1, spec);
    update(&mut world, |spec| spec.task.env = vec![EXITS.to_owned()]);

    for _ in 0..2 {
        world.run(SECOND);
        let id = only_task(&world);
        exit(&mut world, 0, id, 0);
        assert_eq!(verdict(&mut world), Verdict::Paused);
    }
    assert_eq!(Vec::from_iter(world.views(0).attempts.values().map(|past| past.next)), [Next::GivenUp; 2]);
}

#[test]
fn migration_completes_after_earlier_runs_have_completed_or_failed() {
    for condition in [RestartCondition::OnFailure, RestartCondition::None] {
        for codes in [[0, 0, 0], [1, 0, 0], [0, 1, 0], [1, 1, 0]] {
            let mut spec = app(1, condition);
            spec.task.env = vec![EXITS.to_owned()];
            let mut world = deployed(1, spec);

            for code in codes {
                assert!(run_exiting(&mut world, &[0], code) > 0);
                if code == 0 {
                    let outcome = (verdict(&mut world), next(&mut world));
                    assert_eq!(outcome, (Verdict::Completed, Some(Next::Done)), "{condition:?} {codes:?}");
                }
                update(&mut world, |spec| spec.task.force_update += 1);
            }
        }
    }
}

#[test]
fn second_release_after_a_migration_that_hung_completes() {
    let mut world = deployed(1, app(1, RestartCondition::OnFailure));

    // The first release that exits looks like a broken server.
    for (release, expected) in [(2, Verdict::Paused), (3, Verdict::Completed), (4, Verdict::Completed)] {
        update(&mut world, |spec| spec.task.env = vec![EXITS.to_owned(), format!("RELEASE={release}")]);
        assert_eq!(run_exiting(&mut world, &[0], 0), 1);
        assert_eq!(verdict(&mut world), expected, "release {release}");
    }
}

#[test]
fn different_releases_that_exit_are_all_rolled_back() {
    let mut spec = app(1, RestartCondition::OnFailure);
    spec.update.failure_action = FailureAction::Rollback;
    let mut world = deployed(1, spec);

    for release in 2..5 {
        update(&mut world, |spec| spec.task.env = vec![EXITS.to_owned(), format!("RELEASE={release}")]);
        run_exiting(&mut world, &[0], 0);
        assert_eq!(verdict(&mut world), Verdict::RollbackCompleted, "release {release}");
    }
}

#[test]
fn report_says_whether_a_process_has_run() {
    for end in [End::Exited, End::NeverStarted] {
        let mut world = deployed(2, ServiceSpec { mode: Mode::Global, ..app(1, RestartCondition::None) });
        let id = only_task(&world);
        let exit_code = Some(127);
        let error = "not found".to_owned();
        let event = match end {
            End::Exited => TaskEvent::Ended { id, exit_code, error },
            _ => TaskEvent::StartFailed { id, exit_code, error },
        };

        world.input(0, Input::Task(event));
        world.run(SECOND);
        assert_eq!(world.views(1).task(&id).unwrap().report.end(), Some(end));
    }
}

#[test]
fn task_that_has_listened_for_a_while_is_given_up() {
    for (protocol, seconds, expected) in
        [(Protocol::Tcp, 15, Next::GivenUp), (Protocol::Tcp, 2, Next::Done), (Protocol::Udp, 15, Next::Done)]
    {
        let mut world = deployed(1, app(1, RestartCondition::OnFailure));
        let id = only_task(&world);
        let listeners = [Listener { protocol, port: 5432, families: Families::BOTH }].into_iter().collect();
        world.input(0, Input::Listening([(id, listeners)].into()));
        world.run(SECOND * seconds);
        world.input(0, Input::Listening([].into()));
        world.run(SECOND * 15);
        let container = world.nodes[0].containers[&id].clone();
        exit(&mut world, 0, id, 0);

        // The next daemon finds the exited container.
        world.crash(0);
        world.nodes[0].containers.insert(id, container);
        world.start(0);
        world.input(0, Input::Task(TaskEvent::AlreadyExited([id].into())));
        exit(&mut world, 0, id, 0);
        world.run(SECOND * 10);
        assert_eq!((next(&mut world), containers(&world)), (Some(expected), 0), "{protocol:?} {seconds}");
    }
}

#[test]
fn task_with_a_published_port_is_given_up() {
    let mut spec = app(1, RestartCondition::None);
    let mode = PublishMode::Ingress;
    spec.endpoint.ports.push(Port { name: String::new(), protocol: Protocol::Tcp, target: 80, published: 80, mode });
    let mut world = deployed(1, spec);

    let id = only_task(&world);
    exit(&mut world, 0, id, 0);
    world.run(SECOND);
    assert_eq!(next(&mut world), Some(Next::GivenUp));
}

/// Returns a cluster whose node 2 has been cut off just after it learned of an update that takes minutes.
fn cut_off_during_update(condition: RestartCondition, attempts_max: Option<u64>) -> World {
    let mut spec = ServiceSpec { mode: Mode::Global, ..app(1, condition) };
    spec.task.restart.attempts_max = attempts_max;
    spec.update.parallelism = 0;
    spec.update.monitor_ms = 300_000;
    spec.update.failure_action = FailureAction::Continue;
    let mut world = deployed(3, spec);

    update(&mut world, |spec| spec.task.env = vec![EXITS.to_owned()]);
    world.run(SECOND * 3);
    world.side.insert(2);
    world
}

fn reports_failures(world: &World) -> bool {
    let report = world.core(2).reports().of(&node_id(2)).unwrap();
    !report.failures.is_empty() || !report.start_failures.is_empty()
}

fn rejoin(world: &mut World) {
    assert!(world.views(2).standing.is_isolated() && reports_failures(world));
    world.side.clear();
    world.run_until("the node is back", |world| !world.views(2).standing.is_isolated());
    world.run(SECOND);
}

#[test]
fn returning_node_withdraws_its_failures_and_tries_again() {
    for attempts_max in [None, Some(2)] {
        let mut world = cut_off_during_update(RestartCondition::OnFailure, attempts_max);
        for _ in 0..4 {
            run_exiting(&mut world, &[2], 1);
        }

        rejoin(&mut world);
        assert_eq!((reports_failures(&world), world.nodes[2].containers.len()), (false, 1), "{attempts_max:?}");
    }
}

#[test]
fn returning_node_withdraws_its_start_failures() {
    let mut world = cut_off_during_update(RestartCondition::Any, None);
    world.nodes[2].refuses = |_| true;
    run_exiting(&mut world, &[2], 1);
    world.run(SECOND * 50);

    world.nodes[2].refuses = |_| false;
    rejoin(&mut world);
    assert_eq!((reports_failures(&world), world.nodes[2].containers.len()), (false, 1));
}

#[test]
fn returning_node_does_not_restart_a_task_with_the_condition_none() {
    let mut world = cut_off_during_update(RestartCondition::None, None);
    run_exiting(&mut world, &[2], 1);

    rejoin(&mut world);
    assert_eq!(world.nodes[2].containers.len(), 0);
}

#[test]
fn server_that_is_tried_again_in_a_paused_update_does_not_complete() {
    let mut world = deployed(2, ServiceSpec { mode: Mode::Global, ..app(1, RestartCondition::OnFailure) });
    update(&mut world, |spec| spec.task.env = vec![EXITS.to_owned()]);
    run_exiting(&mut world, &[0, 1], 0);
    assert_eq!((verdict(&mut world), containers(&world)), (Verdict::Paused, 1));

    world.side.insert(1);
    world.run(SECOND * 30);
    world.heal();
    for _ in 0..3 {
        run_exiting(&mut world, &[0, 1], 0);
    }
    assert_eq!(next(&mut world), Some(Next::GivenUp));
}

#[test]
fn other_nodes_learn_how_a_task_ended() {
    let mut world = deployed(2, app(2, RestartCondition::Any));
    let id = *world.nodes[0].containers.keys().next().unwrap();
    world.input(0, Input::Task(TaskEvent::Ended { id, exit_code: Some(127), error: String::new() }));
    world.run(SECOND);

    let report = &world.views(1).task(&id).unwrap().report;
    assert_eq!((report.reported_end, report.end()), (Some(End::Exited), Some(End::Exited)));
}

#[test]
fn other_nodes_learn_why_a_task_stopped() {
    for (mut world, reason) in [(World::settled(2), Some(StopReason::Updated)), (World::in_previous_format(2), None)] {
        world.apply(0, Command::CreateService(app(1, RestartCondition::Any))).unwrap();
        world.run(SECOND * 10);
        let id = world.all_containers().next().unwrap().id;

        update(&mut world, |spec| spec.task.force_update += 1);
        world.run(SECOND * 20);
        for node in 0..2 {
            let report = &world.views(node).task(&id).unwrap().report;
            assert_eq!((report.state, report.stop_reason, report.error.as_str()), (TaskState::Shutdown, reason, ""));
        }
    }
}
