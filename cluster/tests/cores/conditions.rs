//! Tests how node conditions move slots, and the order in which a stopping node stops its tasks.

use std::time::Duration;

use crate::support::{World, node_id, spec};
use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::reports::condition::NodeCondition;
use shoal_cluster::{Command, Input, Receipt, ServiceId};

fn create(world: &mut World, spec: ServiceSpec) -> ServiceId {
    let Ok(Receipt::Service { id, .. }) = world.apply(0, Command::CreateService(spec)) else { panic!("refused") };
    id
}

fn blocked(service: ServiceId) -> Input {
    Input::Conditions(vec![NodeCondition { text: "no /srv".to_owned(), blocks: [service].into() }])
}

fn runs(world: &mut World, wanted: [usize; 3]) {
    world.run_until(&format!("{wanted:?} run"), |world| {
        [0, 1, 2].map(|node| world.nodes[node].containers.len()) == wanted && world.agreed()
    });
}

#[test]
fn slots_avoid_a_blocked_node() {
    let mut world = World::settled(3);
    let web = create(&mut world, spec("web", 6));
    runs(&mut world, [2, 2, 2]);

    world.input(1, blocked(web));
    runs(&mut world, [3, 0, 3]);
    assert_eq!(world.views(2).conditions[&node_id(1)][0].text, "no /srv");

    world.input(0, blocked(web));
    runs(&mut world, [0, 0, 6]);

    // When all nodes are blocked, no node is preferred.
    world.input(2, blocked(web));
    runs(&mut world, [2, 2, 2]);

    world.input(1, Input::Conditions(Vec::new()));
    runs(&mut world, [0, 6, 0]);

    world.crash(0);
    world.start(0);
    runs(&mut world, [3, 3, 0]);
}

#[test]
fn task_stays_if_no_other_node_has_room() {
    let mut world = World::settled(3);
    let mut web = spec("web", 3);
    web.placement.replicas_per_node_max = 1;
    let web = create(&mut world, web);
    runs(&mut world, [1, 1, 1]);

    // The last slot is the slot that the plan leaves unassigned.
    let (_, last) = world.views(0).assignments.slots(&web).last().unwrap();
    world.input((0..3).find(|number| node_id(*number) == last).unwrap(), blocked(web));
    world.run(Duration::from_secs(10));
    assert_eq!(world.views(0).assignments.slots(&web).count(), 2);
    runs(&mut world, [1, 1, 1]);
}

#[test]
fn handover_stops_pinned_tasks_last() {
    let mut world = World::settled(3);
    let mut db = spec("db", 1);
    db.placement.constraints = vec![Constraint::node(&node_id(0))];
    create(&mut world, db);
    create(&mut world, spec("web", 3));
    runs(&mut world, [2, 1, 1]);

    // The other nodes do not learn of the handover, so no replacement starts.
    world.side.insert(0);
    world.apply(0, Command::HandOver).unwrap();
    world.run(Duration::from_millis(1_500));
    assert_eq!(world.nodes[0].containers.len(), 2);

    world.side.clear();
    world.run_until("all tasks have stopped", |world| world.nodes[0].containers.is_empty());
}
