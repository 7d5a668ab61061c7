//! Tests updates that move tasks to other nodes: new constraints, and forced updates.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::container::{Mount, MountSource};
use shoal_cluster::intent::model::service::{Mode, PARTITION_LABEL, ServiceSpec};
use shoal_cluster::intent::model::update::{FailureAction, UpdateOrder, Verdict};
use shoal_cluster::plan::forecast::{Change, Forecast, Move};
use shoal_cluster::plan::placement::Inputs;
use shoal_cluster::reports::waits::Wait;
use shoal_cluster::{Command, TaskId};

use crate::data::allow_moves;
use crate::progress::running;
use crate::rebalancing::set_availability;
use crate::support::releases::{MINUTE, set_release};
use crate::support::{World, node_id};

fn task_ids(world: &World) -> BTreeSet<TaskId> {
    world.all_containers().map(|order| order.id).collect()
}

fn counts(world: &World) -> [usize; 2] {
    [0, 1].map(|node| world.nodes[node].containers.len())
}

fn constrain(spec: &mut ServiceSpec, hostname: &str) {
    spec.placement.constraints = vec![Constraint::parse(&format!("node.hostname=={hostname}")).unwrap()];
}

fn bind(path: &str, read_only: bool) -> Mount {
    Mount { target: "/data".into(), read_only, source: MountSource::Bind(path.into()) }
}

/// Returns a cluster of two nodes, whose first node runs all three tasks.
fn on_first_node(edit: impl FnOnce(&mut ServiceSpec)) -> World {
    running(2, 3, |spec| {
        constrain(spec, "node-0");
        edit(spec);
    })
}

/// Services whose moving tasks stop in different ways.
const KINDS: [fn(&mut ServiceSpec); 4] = [
    |_| {},
    |spec| spec.update.order = UpdateOrder::StartFirst,
    |spec| {
        spec.task.container.mounts.push(bind("/srv/db", false));
        allow_moves(spec);
    },
    |spec| drop(spec.labels.insert(PARTITION_LABEL.to_owned(), "fenced".to_owned())),
];

#[test]
fn new_constraint_moves_one_slot_at_a_time() {
    for (index, kind) in KINDS.into_iter().enumerate() {
        let mut world = on_first_node(kind);
        world.update(0, |spec| {
            constrain(spec, "node-1");
            spec.update.delay_ms = 60_000;
        });

        for turn in 1..=3 {
            world.run(MINUTE);
            let [old, new] = counts(&world);
            assert!(new == turn && old + new >= 3, "kind {index}, turn {turn}: {old} old and {new} new tasks");
        }
        world.run(MINUTE);
        assert_eq!((counts(&world), world.verdict(0)), ([0, 3], Verdict::Completed));
    }
}

#[test]
fn canary_holds_back_a_new_constraint() {
    for (index, kind) in KINDS.into_iter().enumerate() {
        let mut world = on_first_node(kind);
        let id = world.only_service(0).id;
        world.update(0, |spec| {
            constrain(spec, "node-1");
            spec.labels.insert("shoal.canary".to_owned(), "1".to_owned());
        });
        world.run(MINUTE * 5);
        assert_eq!(counts(&world), [2, 1], "kind {index}");
        assert_eq!(world.views(0).waits.get(&(id, 3)), Some(&Wait::Turn));
        let service = world.only_service(0);
        assert_eq!([1, 3].map(|slot| world.views(0).keeps_old_task(&service, slot)), [false, true]);

        world.apply(0, Command::PromoteCanary(id)).unwrap();
        world.run(MINUTE);
        assert_eq!(counts(&world), [0, 3], "kind {index}");
    }
}

#[test]
fn update_keeps_the_tasks_of_a_paused_node_until_their_successors_can_start() {
    for (index, kind) in KINDS.into_iter().enumerate() {
        let mut world = on_first_node(kind);
        let before = task_ids(&world);
        set_availability(&mut world, 0, Availability::Pause);
        world.run(MINUTE);
        world.update(0, |spec| set_release(spec, 2));
        world.run(MINUTE * 5);
        assert_eq!((task_ids(&world), world.verdict(0)), (before, Verdict::Progressing), "kind {index}");

        set_availability(&mut world, 0, Availability::Active);
        world.run(MINUTE * 2);
        assert_eq!((world.releases(), world.verdict(0)), (vec![2; 3], Verdict::Completed), "kind {index}");
    }
}

#[test]
fn update_moves_the_tasks_of_a_paused_node_in_turn() {
    let mut world = on_first_node(|_| {});
    set_availability(&mut world, 0, Availability::Pause);
    world.run(MINUTE);
    world.update(0, |spec| {
        spec.placement.constraints.clear();
        spec.labels.insert("shoal.canary".to_owned(), "1".to_owned());
        set_release(spec, 2);
    });
    world.run(MINUTE * 5);
    assert_eq!(counts(&world), [2, 1]);

    let id = world.only_service(0).id;
    world.apply(0, Command::PromoteCanary(id)).unwrap();
    world.run(MINUTE);
    assert_eq!((counts(&world), world.verdict(0)), ([0, 3], Verdict::Completed));
}

#[test]
fn daemon_restart_moves_no_slot_before_its_turn() {
    let mut world = on_first_node(|_| {});
    world.update(0, |spec| {
        constrain(spec, "node-1");
        spec.labels.insert("shoal.canary".to_owned(), "1".to_owned());
    });
    world.run(MINUTE);
    let before = task_ids(&world);

    world.crash(0);
    world.run(Duration::from_secs(5));
    assert_eq!(counts(&world), [2, 3]);
    world.start(0);
    world.run(MINUTE);
    assert_eq!(task_ids(&world), before);
}

#[test]
fn corrected_constraint_restarts_nothing() {
    let mut world = on_first_node(|_| {});
    let before = task_ids(&world);
    for hostname in ["typo", "node-0"] {
        world.update(0, |spec| constrain(spec, hostname));
        world.run(MINUTE);
    }
    assert_eq!((task_ids(&world), world.verdict(0)), (before, Verdict::Completed));
}

#[test]
fn tasks_that_fail_on_the_new_node_roll_a_constraint_back() {
    for (index, kind) in KINDS.into_iter().enumerate() {
        let mut world = on_first_node(kind);
        let before = task_ids(&world);
        world.update(0, |spec| {
            constrain(spec, "node-1");
            spec.update.failure_action = FailureAction::Rollback;
        });
        world.run_failing(MINUTE * 2, |node, _| node == 1);

        assert_eq!((counts(&world), world.verdict(0)), ([3, 0], Verdict::RollbackCompleted), "kind {index}");
        assert!((&before & &task_ids(&world)).len() >= 2, "kind {index}");
    }
}

#[test]
fn drain_moves_the_slots_that_an_update_has_not_reached() {
    let mut world = on_first_node(|_| {});
    world.update(0, |spec| {
        constrain(spec, "node-1");
        set_release(spec, 2);
        spec.labels.insert("shoal.canary".to_owned(), "1".to_owned());
    });
    world.run(MINUTE);

    set_availability(&mut world, 0, Availability::Drain);
    world.run(MINUTE);
    assert_eq!((counts(&world), world.releases()), ([0, 3], vec![1, 1, 2]));
}

#[test]
fn constraint_that_excludes_no_task_replaces_none() {
    let mut world = on_first_node(|_| {});
    let before = task_ids(&world);
    world.update(0, |spec| {
        spec.placement.constraints.clear();
        spec.labels.insert("shoal.rebalance".to_owned(), "off".to_owned());
    });
    world.run(MINUTE);
    world.update(0, |spec| constrain(spec, "node-0"));
    world.run(MINUTE);
    assert_eq!(task_ids(&world), before);
}

#[test]
fn constraint_that_no_member_meets_is_rolled_back() {
    for mode in [Mode::Replicated, Mode::Global] {
        let mut world = on_first_node(|spec| {
            spec.mode = mode;
            spec.update.failure_action = FailureAction::Rollback;
        });
        let before = task_ids(&world);
        world.update(0, |spec| constrain(spec, "nowhere"));
        world.run(MINUTE);
        assert_eq!((task_ids(&world), world.verdict(0)), (before, Verdict::RollbackCompleted), "{mode:?}");
    }
}

#[test]
fn update_waits_for_a_node_that_is_down() {
    let mut world = on_first_node(|spec| spec.update.failure_action = FailureAction::Rollback);
    world.crash(1);
    world.run(MINUTE);
    world.update(0, |spec| constrain(spec, "node-1"));
    world.run(MINUTE);
    assert_eq!((counts(&world), world.verdict(0)), ([3, 0], Verdict::Progressing));

    world.start(1);
    world.run(MINUTE);
    assert_eq!((counts(&world), world.verdict(0)), ([0, 3], Verdict::Completed));
}

#[test]
fn forecast_includes_tasks_whose_slots_have_no_node() {
    let mut world = on_first_node(|_| {});
    world.update(0, |spec| constrain(spec, "nowhere"));
    world.run(MINUTE);

    let views = world.views(1);
    for (node, lost) in [(0, 3), (1, 0)] {
        let changes = [Change::Fail(node_id(node))];
        let forecast = Forecast::of(Inputs::clone(&views.inputs), &changes);
        let before = views.with_lost_tasks(forecast.before.assignments(), &changes);
        assert_eq!(Move::between(&before, &forecast.after.assignments()).len(), lost);
    }
}

#[test]
fn forced_update_replaces_each_slot_once_and_in_its_turn() {
    let mut world = running(2, 4, |spec| spec.task.container.mounts.push(bind("/srv/www", true)));
    world.crash(1);
    world.nodes[1].containers.clear();
    world.run(MINUTE * 2);
    world.start(1);
    world.run(MINUTE * 5);
    let before = task_ids(&world);

    world.update(0, |spec| {
        spec.task.force_update += 1;
        spec.update.delay_ms = 60_000;
    });
    let mut started = BTreeSet::new();
    for turn in 1..=4 {
        world.run(MINUTE);
        started.extend(&task_ids(&world) - &before);
        assert_eq!(started.len(), turn);
    }
    assert_eq!(counts(&world), [2, 2]);
}

#[test]
fn update_that_no_node_can_run_stops_no_task() {
    let typos: [fn(&mut ServiceSpec); 3] = [
        |spec| spec.placement.constraints = vec![Constraint::parse("node.labels.teir==web").unwrap()],
        |spec| {
            spec.placement.constraints = vec![Constraint::parse("node.hostname==nowhere").unwrap()];
            set_release(spec, 2);
        },
        |spec| spec.task.container.architecture = Some("arm64".to_owned()),
    ];
    for mode in [Mode::Replicated, Mode::Global] {
        for typo in typos {
            let mut world = running(2, 2, |spec| spec.mode = mode);
            let before = task_ids(&world);
            assert_eq!(before.len(), 2);

            world.update(0, typo);
            world.run(Duration::from_secs(10));
            world.update(0, |spec| spec.update.delay_ms = 1);
            world.run(Duration::from_secs(10));
            world.crash(1);
            world.start(1);
            world.run(MINUTE);
            assert_eq!(task_ids(&world), before, "{mode:?}");
        }
    }
}

#[test]
fn constraint_that_a_node_meets_moves_the_tasks() {
    for (mode, tasks) in [(Mode::Replicated, 2), (Mode::Global, 1)] {
        let mut world = running(2, 2, |spec| spec.mode = mode);
        let constraint = Constraint::parse("node.hostname==node-1").unwrap();
        world.update(0, |spec| spec.placement.constraints = vec![constraint]);
        world.run(MINUTE);
        assert_eq!([0, 1].map(|node| world.nodes[node].containers.len()), [0, tasks]);
    }
}

#[test]
fn forced_update_spreads_tasks_that_leave_no_data() {
    for (path, read_only, by_itself, by_force) in
        [("/etc/localtime", true, 2, 2), ("/srv/www", true, 0, 2), ("/var/log/web", false, 0, 2)]
    {
        let mut world = running(2, 4, |spec| spec.task.container.mounts.push(bind(path, read_only)));
        world.crash(1);
        world.nodes[1].containers.clear();
        world.run(MINUTE * 2);
        world.start(1);
        world.run(MINUTE * 5);
        assert_eq!(world.nodes[1].containers.len(), by_itself, "{path}");

        world.update(0, |spec| set_release(spec, 2));
        world.run(MINUTE);
        assert_eq!(world.nodes[1].containers.len(), by_itself, "{path}: an ordinary update moves nothing");

        world.update(0, |spec| spec.task.force_update += 1);
        world.run(MINUTE);
        assert_eq!([0, 1].map(|node| world.nodes[node].containers.len()), [4 - by_force, by_force], "{path}");
        assert_eq!(world.verdict(0), Verdict::Completed);
    }
}
