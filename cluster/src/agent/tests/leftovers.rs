//! Tests for slots that placement alone cannot bring to one task: unassigned slots, and slots whose previous revision
//! has volumes.

use super::*;
use crate::id::RolloutId;
use crate::intent::model::history::{Ended, Kept};
use crate::intent::model::node::{Availability, NodeIntent, NodeSpec};
use crate::intent::model::service::container::{Mount, VolumeName};
use crate::intent::model::update::{Rollout, Ruling, UpdateOrder, Verdict};

const WEB: ServiceId = ServiceId([1; 16]);

fn data() -> VolumeName {
    VolumeName::new("data").expect("the name is valid")
}

fn with_volume() -> Service {
    let mut web = service(1, "web", 1, 1);
    web.spec.task.container.mounts = [Mount::volume(data())].into();
    web
}

/// Starts an update from revision 1 with a volume to revision 2 without it, and gives the update a verdict.
fn drop_volume(world: &mut World, verdict: Verdict) {
    let rollout = RolloutId(7);
    let mut web = service(1, "web", 1, 2);
    web.spec.update.order = UpdateOrder::StartFirst;
    web.rollout = Some(Rollout { id: rollout, started_ms: 1, backward: false });
    let spec = with_volume().spec;
    web.history =
        [Kept { version: 1, revision: 1, author: id(0), written_ms: 1, ended: Ended::Completed, spec }].into();

    world.intent.write_service(2, &web);
    world.intent.write_ruling(
        2,
        &Ruling {
            service: WEB,
            rollout,
            verdict,
            task: None,
            canary: Default::default(),
            basis: None,
            is_unproven: false,
            has_worked_early: false,
        },
    );
}

/// Adds a claim that is older than any claim of node 0, and therefore wins.
fn claim_on_node_1(world: &mut World) {
    let mut other = Intent::new(Actor { node: id(1), epoch: 1 }, HashSigner::manager());
    world.intent.learn(other.claim_volume(0, &data()));
}

fn run_on_node_1(world: &mut World, revision: u64) {
    let addresses = world.plan().blocks[&id(1)].host(2);
    let other = TaskReport { revision, ..task(50, 1, 1, TaskState::Running, addresses) };
    report(&mut world.reports, 1, 1, [other]);
}

fn drain_node_1(world: &mut World) {
    let spec = NodeSpec { availability: Availability::Drain, ..NodeSpec::default() };
    world.intent.write_node(1, &NodeIntent { node: id(1), version: 1, index: 0, removed: false, spec });
}

/// Returns a world in which this node runs revision 1 in a slot for which no node has room for `revision`.
fn unassigned(revision: u64) -> World {
    let mut world = World::new(&[service(1, "web", 1, 1)]).recovered(Vec::new());
    let mut large = service(1, "web", 1, revision);
    large.spec.reserved.nano_cpus = u64::MAX;
    world.intent.write_service(2, &large);
    world
}

#[test]
fn unassigned_slot_keeps_one_task() {
    // The lower node id wins among tasks of one revision, and the target wins over other revisions.
    for (revision, own_tasks) in [(1, 1), (2, 0)] {
        let mut world = unassigned(revision);
        run_on_node_1(&mut world, revision);
        world.hand_over();
        assert_eq!(world.running().len(), own_tasks, "revision {revision}");
    }
}

#[test]
fn unassigned_task_outlives_a_drained_twin() {
    let mut world = unassigned(2);
    run_on_node_1(&mut world, 2);
    drain_node_1(&mut world);
    world.hand_over();
    assert_eq!(world.running(), [(1, 1)]);
}

#[test]
fn paused_update_fills_slots_without_their_volume() {
    let mut world = World::new(&[with_volume()]);
    claim_on_node_1(&mut world);
    run_on_node_1(&mut world, 1);
    drop_volume(&mut world, Verdict::Paused);

    let mut world = world.recovered(Vec::new());
    assert_eq!(world.running(), [], "the previous revision still runs with its volume");

    drain_node_1(&mut world);
    world.settle();
    assert_eq!(world.running(), [(1, 2)]);
}

/// Returns a world in which the old task keeps running, because its start-first successor never starts.
fn outdated_task() -> World {
    let mut world = World::new(&[with_volume()]).recovered(Vec::new());
    world.instant = false;
    world.beside = true;
    drop_volume(&mut world, Verdict::Completed);
    world.settle();
    assert_eq!(world.running(), [(1, 1)]);
    world
}

#[test]
fn outdated_task_stops_when_it_loses_its_volume() {
    let mut world = outdated_task();
    claim_on_node_1(&mut world);
    world.settle();
    assert_eq!(world.intent.volumes().get(&data()), Some(&id(1)));
    assert_eq!(world.running(), []);
}

#[test]
fn outdated_task_claims_its_volume_again() {
    let mut world = outdated_task();
    world.intent.release_volume(3, &data());
    world.settle();
    assert_eq!(world.intent.volumes().get(&data()), Some(&id(0)));
}

/// Without a rollout, a failed task lets the next outdated slot be replaced, so the agents must learn of it.
#[test]
fn failure_before_running_wakes_other_nodes() {
    let mut world = World::new(&[service(1, "web", 1, 1)]);
    let starting = task(50, 1, 1, TaskState::Starting, world.plan().blocks[&id(1)].host(2));
    world.reports.report_task(starting.clone());

    let before = world.reports.rollout_changes();
    world.reports.report_task(TaskReport { state: TaskState::Failed, ..starting });
    assert!(world.reports.rollout_changes() > before);
}
