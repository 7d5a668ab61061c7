//! Tests for planned moves of services that write to a volume, share or bind mount.

use alloc::sync::Arc;

use super::*;
use crate::address::Block;
use crate::id::RolloutId;
use crate::intent::model::history::{Ended, Kept};
use crate::intent::model::node::{Availability, NodeIntent, NodeSpec};
use crate::intent::model::service::Mode;
use crate::intent::model::service::container::{Mount, MountSource, VolumeName, VolumeOptions};
use crate::intent::model::update::{Rollout, UpdateOrder};
use crate::io::DRAIN;
use crate::plan::tests::member;

/// Docker's default stop grace period.
const GRACE: Duration = Duration::from_secs(10);

fn bind(path: &str) -> Mount {
    Mount { target: "/data".into(), read_only: false, source: MountSource::Bind(path.into()) }
}

/// Returns a service that writes to a host path, and that may move because its label gives it no homes.
fn database(replicas: u32) -> Service {
    let mut database = with_policy(service(1, "db", replicas, 1), RestartCondition::Any, None);
    database.spec.task.container.mounts = [bind("/srv/data")].into();
    database.spec.labels.insert("shoal.rebalance".into(), "on".into());
    database
}

fn database_on_share() -> Service {
    let name = VolumeName::new("data").expect("the name is valid");
    let options = VolumeOptions { kind: "nfs".into(), device: ":/data".into(), options: String::new() };

    let mut database = database(1);
    database.spec.task.container.mounts = [Mount::volume(name.clone())].into();
    database.spec.task.container.volume_options.insert(name, options);
    database
}

/// Returns a world in which node 0 is assigned a slot whose last report from the down node 1 has this state.
fn after_failure(service: Service, state: TaskState) -> World {
    let mut world = World::new(&[service]);
    set_peer(&mut world, MemberState::Down);
    report_remote(&mut world, &[(1, state)]);
    world.recovered(Vec::new())
}

/// Replaces the report of node 1 with one task for each given slot and state.
fn report_remote(world: &mut World, tasks: &[(u32, TaskState)]) {
    let block = Block::derive(&SHOAL, &id(1), Some(77));
    let epoch = world.reports.head(&id(1)).epoch + 1;
    let since_ms = world.now.wall_ms;
    let tasks = tasks.iter().map(|&(slot, state)| TaskReport {
        since_ms,
        ..task(50 + slot as u8, 1, slot, state, block.host(2 + slot as u8))
    });
    report(&mut world.reports, 1, epoch, tasks);
}

/// Returns a world in which node 0 runs every slot of the service.
fn running_here(service: Service) -> World {
    let replicas = service.spec.replicas as usize;
    let mut world = World::new(&[service]).recovered(Vec::new());
    world.confirm_arrivals();
    world.pass(SECOND);
    assert_eq!(world.running().len(), replicas);
    world
}

/// Returns `true` if node 0 stops the service's task when the slot moves, although no successor runs.
fn stops_first(service: Service) -> bool {
    let mut world = running_here(service);
    for name in world.intent.volumes().clone().keys() {
        world.intent.place_volume(2, name, &id(1));
    }

    world.assigned = Some(id(1));
    world.hand_over();
    world.running().is_empty()
}

/// Changes node 0's record of node 1.
fn set_peer(world: &mut World, state: MemberState) {
    let mut peer = member(1, state);
    Arc::make_mut(&mut peer.meta).leaving = state == MemberState::Left;

    world.membership = membership(&[]);
    world.membership.restore(peer);
}

#[test]
fn only_writable_data_mounts_stop_first() {
    let name = VolumeName::new("data").expect("the name is valid");
    let anonymous = MountSource::Volume { name: None, no_copy: false, labels: BTreeMap::new() };
    let with_source = |source| Mount { source, ..bind("/") };
    let cases = [
        (bind("/srv/data"), true),
        (with_source(MountSource::BindSlave("/mnt".into())), true),
        (Mount::volume(name), false),
        (Mount { read_only: true, ..bind("/srv/data") }, false),
        (bind("/var/run/docker.sock"), false),
        (bind("/var/log/db"), false),
        (with_source(anonymous), false),
        (with_source(MountSource::Tmpfs { bytes_max: None, mode: None }), false),
    ];

    for (mount, expected) in cases {
        let mut service = database(1);
        service.spec.task.container.mounts = [mount.clone()].into();
        assert_eq!(stops_first(service), expected, "{mount:?}");
    }

    assert!(stops_first(database_on_share()));
}

#[test]
fn report_from_before_an_absence_stops_no_writer() {
    let mut world = running_here(database_on_share());
    report_remote(&mut world, &[(1, TaskState::Running)]);
    world.reports.mark_unconfirmed(id(1), 1, true);

    world.assigned = Some(id(1));
    world.hand_over();
    assert_eq!(world.running(), [(1, 1)]);
}

#[test]
fn start_first_service_moves_without_a_gap() {
    let mut service = database(1);
    service.spec.update.order = UpdateOrder::StartFirst;
    assert!(!stops_first(service));
}

#[test]
fn running_job_is_not_stopped_to_move() {
    let mut job = with_policy(database(1), RestartCondition::OnFailure, None);
    job.spec.mode = Mode::ReplicatedJob { concurrent: 1 };
    assert!(!stops_first(job));
}

#[test]
fn new_task_waits_until_old_task_exits() {
    for state in [TaskState::Preparing, TaskState::Running, TaskState::Stopping] {
        let mut world = World::new(&[database(1)]).recovered(Vec::new());
        report_remote(&mut world, &[(1, state)]);
        world.confirm_arrivals();
        world.pass(SECOND * 600);
        assert!(world.started.is_empty(), "{state:?}");
        assert!(world.agent.poll_timeout().is_some_and(|due| due <= world.now.mono + SECOND));

        report_remote(&mut world, &[(1, TaskState::Shutdown)]);
        world.settle();
        assert_eq!(world.running(), [(1, 1)]);
    }
}

#[test]
fn new_task_waits_for_a_recent_confirmation() {
    let mut world = World::new(&[database(1)]).recovered(Vec::new());
    report_remote(&mut world, &[]);
    world.reports.confirm(&id(1), world.reports.head(&id(1)));
    world.pass(SECOND * 5);
    assert!(world.started.is_empty(), "node 1 may have started a task after it confirmed");
    assert_eq!(world.agent.awaited().collect::<Vec<_>>(), [&id(1)]);

    world.reports.confirm(&id(1), world.reports.head(&id(1)));
    world.settle();
    assert_eq!(world.running(), [(1, 1)]);
    assert_eq!(world.agent.awaited().count(), 0);
}

#[test]
fn missing_confirmation_times_out() {
    let mut world = World::new(&[database(1)]).recovered(Vec::new());
    world.pass(SECOND * 2);
    world.pass(SECOND * 14);
    assert!(world.started.is_empty());

    world.pass(SECOND);
    assert_eq!(world.running(), [(1, 1)]);
}

#[test]
fn restart_on_the_same_node_does_not_wait() {
    let mut world = running_here(database(1));
    world.end(world.the_running(), 1);
    world.pass(SECOND);
    assert_eq!(world.running(), [(1, 1)]);

    // The same holds for a task that outlived a restart of the daemon.
    let order = world.started[1].clone();
    let mut restarted = World::new(&[database(1)]);
    restarted.agent = Agent::new(id(0), 2);
    let mut restarted = restarted.recovered([order].into());
    restarted.end(restarted.the_running(), 1);
    restarted.pass(SECOND);
    assert_eq!(restarted.running(), [(1, 1)]);
}

#[test]
fn slot_that_returns_waits_again() {
    let mut world = running_here(database(1));
    world.assigned = Some(id(1));
    world.hand_over();
    world.assigned = Some(id(0));
    world.settle();
    assert_eq!(world.running(), []);

    world.confirm_arrivals();
    assert_eq!(world.running(), [(1, 1)]);
}

#[test]
fn one_node_cluster_does_not_wait() {
    let mut world = World::new(&[database(1)]);
    world.membership = membership(&[]);
    assert_eq!(world.recovered(Vec::new()).running(), [(1, 1)]);
}

#[test]
fn down_nodes_are_not_waited_for() {
    let mut world = World::new(&[database(1)]);
    set_peer(&mut world, MemberState::Down);
    report_remote(&mut world, &[(1, TaskState::Running)]);

    let mut world = world.recovered(Vec::new());
    world.pass(SECOND * 2);
    assert_eq!(world.running(), [(1, 1)]);
}

#[test]
fn share_waits_until_a_down_node_has_stopped_writing() {
    // A node that is only cut off can restart a task that has exited.
    for state in [TaskState::Running, TaskState::Failed] {
        let mut world = after_failure(database_on_share(), state);
        world.pass(SECOND * 32 + GRACE);
        assert!(world.started.is_empty(), "{state:?}");

        world.pass(SECOND * 3);
        world.pass(SECOND);
        assert_eq!(world.running(), [(1, 1)]);
        assert!(world.started[0].fenced, "the task has a lease");
    }
}

#[test]
fn share_is_not_restarted_on_old_reports() {
    let mut world = running_here(database_on_share());
    world.end(world.the_running(), 1);
    world.pass(SECOND * 5);
    assert_eq!(world.running(), []);

    world.confirm_arrivals();
    world.pass(SECOND);
    assert_eq!(world.running(), [(1, 1)]);
}

#[test]
fn available_service_has_no_lease() {
    let mut service = database_on_share();
    service.spec.labels.insert("shoal.partition".into(), "available".into());

    let mut world = after_failure(service, TaskState::Running);
    world.pass(SECOND * 2);
    assert_eq!(world.running(), [(1, 1)]);
    assert!(!world.started[0].fenced);
}

#[test]
fn one_node_cluster_needs_no_lease() {
    let mut world = World::new(&[database_on_share()]);
    world.membership = membership(&[]);
    assert!(!world.recovered(Vec::new()).started[0].fenced);
}

#[test]
fn node_that_left_gets_the_grace_period() {
    let mut world = World::new(&[database(1)]);
    set_peer(&mut world, MemberState::Left);
    report_remote(&mut world, &[(1, TaskState::Stopping)]);

    let mut world = world.recovered(Vec::new());
    world.pass(GRACE);
    assert!(world.started.is_empty());

    world.pass(DRAIN);
    assert_eq!(world.running(), [(1, 1)]);
}

#[test]
fn moves_respect_update_parallelism() {
    let mut world = running_here(database(3));
    world.assigned = Some(id(1));
    world.hand_over();
    world.pass(SECOND * 30);
    assert_eq!(world.running(), [(2, 1), (3, 1)]);

    report_remote(&mut world, &[(1, TaskState::Failed)]);
    world.hand_over();
    assert_eq!(world.running(), [(3, 1)], "a failing slot does not block the queue");

    report_remote(&mut world, &[(1, TaskState::Running), (2, TaskState::Running)]);
    world.hand_over();
    assert_eq!(world.running(), []);
}

#[test]
fn old_failure_does_not_advance_the_queue() {
    let mut world = running_here(database(3));
    report_remote(&mut world, &[(1, TaskState::Failed)]);
    world.assigned = Some(id(1));

    world.hand_over();
    world.hand_over();
    assert_eq!(world.running(), [(2, 1), (3, 1)]);
}

#[test]
fn stuck_move_delays_the_next_for_a_minute() {
    let mut world = running_here(database(3));
    world.assigned = Some(id(1));
    world.hand_over();

    world.pass(SECOND * 60);
    world.hand_over();
    assert_eq!(world.running(), [(3, 1)]);

    world.pass(SECOND * 60);
    world.hand_over();
    assert_eq!(world.running(), []);
}

#[test]
fn drained_node_stops_all_writers_at_once() {
    let mut world = running_here(database(3));
    let spec = NodeSpec { availability: Availability::Drain, ..NodeSpec::default() };
    world.intent.write_node(1, &NodeIntent { node: id(0), version: 1, index: 0, spec, removed: false });
    world.assigned = Some(id(1));

    world.hand_over();
    assert_eq!(world.running(), []);
}

#[test]
fn volume_switch_follows_the_rollout() {
    let with_volume = |revision, name: &VolumeName| {
        let mut service = Service { version: revision, revision, ..database(3) };
        let shared = Mount { target: "/shared".into(), ..bind("/srv/data") };
        service.spec.task.container.mounts = [Mount::volume(name.clone()), shared].into();
        service
    };
    let old_volume = VolumeName::new("old").expect("the name is valid");
    let new_volume = VolumeName::new("new").expect("the name is valid");
    let before = with_volume(1, &old_volume);
    let mut world = World::new(core::slice::from_ref(&before));
    world.intent.claim_volume(1, &old_volume);
    let mut world = world.recovered(Vec::new());
    world.confirm_arrivals();

    // The update also adds two slots, which node 1 has not started yet.
    let mut after = with_volume(2, &new_volume);
    after.spec.replicas = 5;
    after.rollout = Some(Rollout { id: RolloutId(7), started_ms: 1, backward: false });
    after.history =
        [Kept { version: 1, revision: 1, author: id(0), written_ms: 1, ended: Ended::Completed, spec: before.spec }]
            .into();
    let claim = Intent::new(Actor { node: id(1), epoch: 1 }, HashSigner::manager()).claim_volume(1, &new_volume);
    world.intent.learn(claim);
    world.intent.write_service(2, &after);
    world.assigned = Some(id(1));

    world.hand_over();
    assert_eq!(world.running(), [(2, 1), (3, 1)], "slot 1 does not wait for the new slots");

    world.pass(SECOND * 600);
    world.hand_over();
    assert_eq!(world.running(), [(2, 1), (3, 1)], "the old revision cannot start on node 1");
}
