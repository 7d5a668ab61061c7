//! Tests what nodes without a majority start. The simulator's incidents cover larger clusters.

mod shares;

use std::time::Duration;

use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::intent::model::service::{Mode, PARTITION_LABEL, RestartCondition, ServiceSpec};
use shoal_cluster::intent::model::verbatim::HEARTBEAT;
use shoal_cluster::knowledge::{Doubt, Step};
use shoal_cluster::reports::standing::Standing;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{Command, Input, TaskEvent, TaskOutcome, TrustCommand};

use crate::support::{World, node_id, spec};

const MINUTE: Duration = Duration::from_mins(1);

/// Returns a cluster that runs the only task of this service, and a node that does not have the task.
fn cluster(count: usize, spec: ServiceSpec) -> (World, usize) {
    let mut world = World::settled(count);
    world.apply(0, Command::CreateService(spec)).unwrap();
    world.run(Duration::from_secs(20));
    assert_eq!(world.nodes.iter().map(|node| node.containers.len()).sum::<usize>(), 1);

    let idle = world.nodes.iter().position(|node| node.containers.is_empty()).unwrap();
    (world, idle)
}

fn job() -> ServiceSpec {
    let mut job = spec("migration", 1);
    job.mode = Mode::ReplicatedJob { concurrent: 1 };
    job.task.restart.condition = RestartCondition::None;
    job
}

fn tasks_after(world: &mut World, node: usize, time: Duration) -> usize {
    world.run(time);
    world.nodes[node].containers.len()
}

#[test]
fn one_of_two_nodes_takes_over_a_stateless_service() {
    let (mut world, idle) = cluster(2, spec("web", 1));
    world.side.insert(idle);
    assert_eq!(tasks_after(&mut world, idle, Duration::from_secs(10)), 1);
}

#[test]
fn one_of_two_nodes_takes_over_a_job_only_on_request() {
    let (mut world, idle) = cluster(2, job());
    world.side.insert(idle);
    assert_eq!(tasks_after(&mut world, idle, 10 * MINUTE), 0);

    world.apply(idle, Command::TakeOver).unwrap();
    assert_eq!(tasks_after(&mut world, idle, MINUTE), 1);
}

#[test]
fn request_does_not_apply_to_the_next_partition() {
    let (mut world, idle) = cluster(2, job());
    world.side.insert(idle);
    world.run(MINUTE);
    world.apply(idle, Command::TakeOver).unwrap();
    world.heal();
    world.run(MINUTE);

    let idle = world.nodes.iter().position(|node| node.containers.is_empty()).unwrap();
    world.side.insert(idle);
    assert_eq!(tasks_after(&mut world, idle, 2 * MINUTE), 0);
}

#[test]
fn available_job_runs_on_both_sides() {
    let mut job = job();
    job.labels.insert(PARTITION_LABEL.to_owned(), "available".to_owned());
    let (mut world, idle) = cluster(3, job);
    world.side.insert(idle);
    assert_eq!(tasks_after(&mut world, idle, MINUTE), 1);
}

#[test]
fn manager_that_boots_alone_waits_five_minutes() {
    let (mut world, idle) = cluster(3, spec("web", 1));
    for node in 0..3 {
        world.crash(node);
    }
    world.start(idle);
    assert_eq!(tasks_after(&mut world, idle, 4 * MINUTE), 0);
    assert_eq!(tasks_after(&mut world, idle, 2 * MINUTE), 1);
}

#[test]
fn cluster_of_one_boots_at_once() {
    let mut world = World::settled(1);
    world.apply(0, Command::CreateService(spec("web", 1))).unwrap();
    world.run(MINUTE);
    world.crash(0);
    world.nodes[0].containers.clear();
    world.start(0);
    assert_eq!(tasks_after(&mut world, 0, Duration::from_secs(1)), 1);
}

#[test]
fn failover_delay_survives_a_restart_but_not_a_drain() {
    let (mut world, idle) = cluster(2, spec("web", 1));
    let verbatim = [(HEARTBEAT.to_owned(), (5 * MINUTE).as_nanos().to_string())].into();
    world.apply(idle, Command::UpdateSettings { version: 1, verbatim }).unwrap();
    world.side.insert(idle);
    world.crash(idle);
    world.start(idle);
    assert_eq!(tasks_after(&mut world, idle, 7 * MINUTE), 0);

    let spec = NodeSpec { availability: Availability::Drain, ..NodeSpec::default() };
    world.apply(idle, Command::UpdateNode { node: node_id(1 - idle), version: 0, spec }).unwrap();
    assert_eq!(tasks_after(&mut world, idle, MINUTE), 1);
}

#[test]
fn slot_that_has_moved_away_is_no_longer_the_nodes_own() {
    let mut web = spec("web", 1);
    web.labels.insert("shoal.rebalance".to_owned(), "off".to_owned());
    let (mut world, _) = cluster(3, web);
    let first = world.nodes.iter().position(|node| !node.containers.is_empty()).unwrap();

    world.crash(first);
    world.run(MINUTE);
    world.start(first);
    for id in std::mem::take(&mut world.nodes[first].containers).into_keys() {
        world.input(first, Input::Task(TaskEvent::Ended { id, exit_code: Some(1), error: String::new() }));
    }
    assert_eq!(tasks_after(&mut world, first, MINUTE), 0);

    world.side.insert(first);
    world.input(first, Input::LinkDown(true));
    assert_eq!(tasks_after(&mut world, first, MINUTE), 0);
}

/// Stops a node in order, as a reboot does.
fn shut_down(world: &mut World, node: usize) {
    world.apply(node, Command::HandOver).unwrap();
    world.run(MINUTE / 2);
    world.input(node, Input::Task(TaskEvent::ShuttingDown));
    world.apply(node, Command::Leave).unwrap();
    world.run(Duration::from_secs(1));
    world.compact(node);
    cut_power(world, node);
}

fn cut_power(world: &mut World, node: usize) {
    world.crash(node);
    world.nodes[node].containers.clear();
}

#[test]
fn last_node_starts_its_own_tasks_after_an_orderly_reboot() {
    let (mut world, last) = cluster(2, spec("web", 1));
    cut_power(&mut world, 1 - last);
    assert_eq!(tasks_after(&mut world, last, MINUTE), 1);

    shut_down(&mut world, last);
    world.start(last);
    world.input(last, Input::Task(TaskEvent::ShuttingDown));
    cut_power(&mut world, last);
    world.start(last);
    assert_eq!(tasks_after(&mut world, last, Duration::from_secs(40)), 1);
}

#[test]
fn last_node_starts_a_task_that_its_shutdown_left_in_the_history() {
    let (mut world, last) = cluster(2, spec("web", 1));
    cut_power(&mut world, 1 - last);
    assert_eq!(tasks_after(&mut world, last, MINUTE), 1);
    let order = world.nodes[last].containers.values().next().unwrap().clone();

    // Release 0.5.0 keeps a stopped task that has written to a host path.
    shut_down(&mut world, last);
    world.start(last);
    let outcome =
        TaskOutcome { state: TaskState::Shutdown, since_ms: 0, exit_code: Some(0), error: String::new(), end: None };
    world.input(last, Input::Task(TaskEvent::History(vec![(order, outcome)])));
    assert_eq!(tasks_after(&mut world, last, Duration::from_secs(40)), 1);
}

#[test]
fn slot_that_was_handed_over_in_a_shutdown_is_not_the_nodes_own() {
    let (mut world, idle) = cluster(2, spec("web", 1));
    let first = 1 - idle;
    shut_down(&mut world, first);
    assert_eq!(world.nodes[idle].containers.len(), 1);

    world.side.insert(first);
    world.start(first);
    assert_eq!(tasks_after(&mut world, first, 2 * MINUTE), 0);
}

/// Returns a cluster in which only the first `left` nodes run, and the first has taken over.
fn taken_over(count: usize, left: usize) -> World {
    let (mut world, _) = cluster(count, job());
    for node in left..count {
        cut_power(&mut world, node);
    }
    world.run(MINUTE);
    world.apply(0, Command::TakeOver).unwrap();
    assert_eq!(standing_after(&mut world, MINUTE), Standing::TakenOver);
    world
}

fn standing_after(world: &mut World, time: Duration) -> Standing {
    world.run(time);
    world.views(0).standing
}

#[test]
fn request_survives_restarts() {
    let mut world = taken_over(2, 1);
    for _ in 0..2 {
        cut_power(&mut world, 0);
        world.start(0);
        assert_eq!(tasks_after(&mut world, 0, Duration::from_secs(20)), 0, "the other node may be back");
        assert_eq!(tasks_after(&mut world, 0, MINUTE), 1);
        world.compact(0);
    }
}

#[test]
fn stored_request_allows_backups_but_no_deletions() {
    let mut world = taken_over(2, 1);
    assert_eq!(world.views(0).knowledge.doubt(Step::Deletion), None);

    cut_power(&mut world, 0);
    world.start(0);
    assert_eq!(standing_after(&mut world, 10 * MINUTE), Standing::TakenOver);
    let knowledge = world.views(0).knowledge;
    assert_eq!(knowledge.doubt(Step::Deletion), Some(Doubt::Restarted));
    assert_eq!(knowledge.doubt(Step::Backup), None);

    world.apply(0, Command::TakeOver).unwrap();
    assert_eq!(world.views(0).knowledge.doubt(Step::Deletion), None);
}

#[test]
fn stored_request_blocks_no_deletions_with_a_majority() {
    let mut world = taken_over(3, 2);
    world.crash(0);
    world.start(0);
    world.run(2 * MINUTE);
    assert_eq!(world.views(0).knowledge.doubt(Step::Deletion), None);
}

#[test]
fn missing_worker_blocks_only_verdicts() {
    let doubts = |world: &mut World| {
        world.run(MINUTE);
        [Step::Backup, Step::Deletion, Step::Verdict].map(|step| world.views(0).knowledge.doubt(step))
    };

    let mut world = World::settled(2);
    world.side.insert(1);
    assert_eq!(doubts(&mut world), [Some(Doubt::NoMajority); 3], "the other manager can write");

    world.heal();
    world.apply(0, Command::Trust(TrustCommand::Demote(node_id(1)))).unwrap();
    world.run(MINUTE);
    cut_power(&mut world, 1);
    assert_eq!(doubts(&mut world), [None, None, Some(Doubt::NoMajority)]);

    cut_power(&mut world, 0);
    world.start(0);
    assert_eq!(doubts(&mut world), [None, Some(Doubt::Restarted), Some(Doubt::Restarted)]);
}

#[test]
fn stored_request_waits_for_the_link() {
    let mut world = taken_over(2, 1);
    cut_power(&mut world, 0);
    world.start(0);
    world.input(0, Input::LinkDown(true));
    assert_eq!(standing_after(&mut world, 10 * MINUTE), Standing::LinkDown);

    world.input(0, Input::LinkDown(false));
    assert_eq!(standing_after(&mut world, Duration::from_secs(20)), Standing::Unsynced);
    assert_eq!(standing_after(&mut world, MINUTE), Standing::TakenOver);
}

#[test]
fn stored_request_ends_when_the_node_has_returned() {
    let mut world = taken_over(2, 1);
    cut_power(&mut world, 0);
    world.start(1);
    world.start(0);
    assert_eq!(standing_after(&mut world, Duration::from_secs(20)), Standing::Majority);

    world.side.insert(0);
    cut_power(&mut world, 0);
    world.start(0);
    assert_eq!(standing_after(&mut world, 10 * MINUTE), Standing::Minority);
}

#[test]
fn request_is_suspended_while_another_node_is_down() {
    let mut world = taken_over(4, 2);
    cut_power(&mut world, 1);
    assert_eq!(standing_after(&mut world, 2 * MINUTE), Standing::Minority);

    world.start(1);
    assert_eq!(standing_after(&mut world, 2 * MINUTE), Standing::TakenOver);
}
