use alloc::sync::Arc;

use super::*;
use crate::intent::model::service::PARTITION_LABEL;
use crate::limits::FENCE;
use crate::membership::member::MemberState::{Alive, Down, Left, Suspect};
use crate::membership::message::Body;
use crate::membership::{MembershipMessage, member::Member};
use crate::plan::tests::{member, own_membership};

/// Docker's default stop grace period.
const GRACE: Duration = Duration::from_secs(10);

fn fenced() -> Service {
    let mut service = service(1, "db", 1, 1);
    service.spec.labels.insert(PARTITION_LABEL.into(), "fenced".into());
    service
}

fn counting(number: u8, state: MemberState) -> Member {
    let mut member = member(number, state);
    let meta = Arc::make_mut(&mut member.meta);
    meta.counts = true;
    meta.leaving = state == Left;
    member
}

/// Returns node 0's membership after it has received these members, all of which count towards the majority.
fn seen(others: &[(u8, MemberState)]) -> Membership {
    let mut membership = own_membership(Arc::unwrap_or_clone(counting(0, Alive).meta));
    for (number, state) in others {
        membership.restore(counting(*number, *state));
    }

    let reported = others.iter().map(|(number, state)| counting(*number, *state)).collect();
    let body = Body::List { after: None, until: None, members: reported, answer: false };
    membership.handle(Instant::default(), id(1), MembershipMessage { body, updates: Vec::new() });
    membership
}

/// Returns a world in which the only replica of a fenced service is assigned to node 0.
fn world(others: &[(u8, MemberState)]) -> World {
    let mut world = World::new(&[fenced()]);
    world.membership = seen(others);
    world
}

/// Delivers a node's report together with that node's confirmation.
fn report_confirmed(world: &mut World, number: u8, epoch: u64, tasks: impl IntoIterator<Item = TaskReport>) {
    report(&mut world.reports, number, epoch, tasks);
    let head = world.reports.head(&id(number));
    world.reports.confirm(&id(number), head);
}

/// Advances the time, lets these nodes confirm their reports again, and waits for the fence's remaining delay.
fn pass_and_confirm(world: &mut World, time: Duration, numbers: &[u8]) {
    world.pass(time);
    for number in numbers {
        let head = world.reports.head(&id(*number));
        world.reports.confirm(&id(*number), head);
    }
    world.pass(SECOND);
    world.pass(SECOND);
}

fn away(state: TaskState) -> TaskReport {
    let addresses = crate::address::Block::derive(&SHOAL, &id(1), Some(77)).host(2);
    task(9, 1, 1, state, addresses)
}

#[test]
fn fenced_slot_waits_for_all_confirmations() {
    let mut world = world(&[(1, Alive), (2, Alive)]).recovered(Vec::new());
    report_confirmed(&mut world, 1, 1, []);
    world.pass(SECOND * 5);
    assert!(world.running().is_empty(), "node 2 has not reported");
    assert_eq!(world.agent.awaited().copied().collect::<BTreeSet<_>>(), BTreeSet::from([id(1), id(2)]));

    report_confirmed(&mut world, 2, 1, []);
    world.pass(SECOND);
    assert!(world.running().is_empty(), "node 1 confirmed before the other conditions were met");
    assert_eq!(world.agent.awaited().collect::<Vec<_>>(), [&id(1)]);

    pass_and_confirm(&mut world, SECOND, &[1]);
    assert_eq!(world.running(), [(1, 1)]);
    assert_eq!(world.agent.awaited().count(), 0);
}

/// Both sides of a partition may still consider each other up, with reports that were confirmed before the partition.
#[test]
fn confirmations_from_before_a_split_expire() {
    let mut world = world(&[(1, Alive), (2, Alive)]).recovered(Vec::new());
    report_confirmed(&mut world, 1, 1, []);
    report_confirmed(&mut world, 2, 1, []);
    pass_and_confirm(&mut world, SECOND * 600, &[1]);
    assert!(world.running().is_empty(), "node 2 is up but silent");

    world.membership = seen(&[(1, Suspect), (2, Down)]);
    world.settle();
    world.membership = seen(&[(1, Alive), (2, Alive)]);
    pass_and_confirm(&mut world, SECOND * 2, &[2]);
    assert!(world.running().is_empty(), "node 1 last confirmed before node 2 was briefly down");

    pass_and_confirm(&mut world, SECOND, &[1]);
    assert_eq!(world.running(), [(1, 1)]);
}

/// After a partition, other nodes may relay an old or incomplete copy of a node's report.
#[test]
fn relayed_report_is_not_a_confirmation() {
    let mut world = world(&[(1, Alive), (2, Alive)]).recovered(Vec::new());
    report_confirmed(&mut world, 1, 1, []);
    report(&mut world.reports, 2, 1, []);
    world.pass(SECOND * 600);
    assert!(world.running().is_empty());

    report_confirmed(&mut world, 2, 1, []);
    world.reports.mark_unconfirmed(id(2), 1, true);
    report(&mut world.reports, 2, 2, []);
    world.pass(SECOND);
    assert!(world.running().is_empty(), "node 2 has restarted");

    report_confirmed(&mut world, 2, 3, []);
    pass_and_confirm(&mut world, SECOND, &[1]);
    assert_eq!(world.running(), [(1, 1)]);
}

#[test]
fn fenced_slot_waits_for_a_remote_task() {
    for state in [TaskState::Preparing, TaskState::Running, TaskState::Stopping] {
        let mut world = world(&[(1, Alive), (2, Alive)]).recovered(Vec::new());
        report_confirmed(&mut world, 1, 1, [away(state)]);
        report_confirmed(&mut world, 2, 1, []);
        pass_and_confirm(&mut world, SECOND * 600, &[1, 2]);
        assert!(world.running().is_empty(), "{state:?}");

        report_confirmed(&mut world, 1, 2, [away(TaskState::Shutdown)]);
        world.hand_over();
        assert_eq!(world.running(), [(1, 1)]);
    }
}

#[test]
fn minority_stops_fenced_tasks() {
    let mut world = world(&[(1, Alive), (2, Alive)]).recovered(Vec::new());
    report_confirmed(&mut world, 1, 1, []);
    report_confirmed(&mut world, 2, 1, []);
    pass_and_confirm(&mut world, SECOND * 5, &[1, 2]);
    assert_eq!(world.running(), [(1, 1)]);

    world.membership = seen(&[(1, Down), (2, Suspect)]);
    world.settle();
    world.pass(SECOND * 10);
    assert!(world.running().is_empty() && world.drained.is_empty());
    world.pass(SECOND * 600);
    assert_eq!(world.started.len(), 1);

    world.membership = seen(&[(1, Down), (2, Alive)]);
    pass_and_confirm(&mut world, FENCE + GRACE, &[2]);
    assert_eq!(world.running(), [(1, 1)], "two of three nodes are a majority, and node 1 has been down long enough");
    assert_eq!(world.reasons, [StopReason::CutOff]);
}

/// In a cluster of two, every restart of the other daemon takes away the majority for a moment.
#[test]
fn fenced_task_outlasts_only_a_short_absence() {
    let mut world = world(&[(1, Alive)]).recovered(Vec::new());
    report_confirmed(&mut world, 1, 1, []);
    pass_and_confirm(&mut world, SECOND * 5, &[1]);

    for state in [Suspect, Alive, Down] {
        world.membership = seen(&[(1, state)]);
        world.settle();
        world.pass(SECOND * 9);
        assert_eq!(world.running(), [(1, 1)]);
    }

    world.pass(SECOND);
    assert!(world.running().is_empty() && world.drained.is_empty());
    assert_eq!(world.started.len(), 1);
}

#[test]
fn fenced_slot_waits_out_a_down_node() {
    let mut world = world(&[(1, Alive), (2, Down)]).recovered(Vec::new());
    report_confirmed(&mut world, 1, 1, []);
    world.pass(FENCE + GRACE - SECOND);
    assert!(world.running().is_empty());
    assert!(
        world.agent.poll_timeout().is_some_and(|due| due <= world.now.mono + SECOND),
        "the agent checks again soon"
    );

    pass_and_confirm(&mut world, SECOND, &[1]);
    assert_eq!(world.running(), [(1, 1)]);
}

#[test]
fn fenced_slot_waits_out_a_removed_node() {
    let mut world = world(&[(1, Alive), (2, Down)]).recovered(Vec::new());
    report_confirmed(&mut world, 1, 1, []);
    world.membership.remove(world.now.mono, id(2));
    assert_eq!(world.membership.members()[&id(2)].state, Left);
    world.pass(FENCE + GRACE - SECOND);
    assert!(world.running().is_empty());

    pass_and_confirm(&mut world, SECOND, &[1]);
    assert_eq!(world.running(), [(1, 1)]);
}

#[test]
fn node_that_left_needs_only_the_grace_period() {
    let mut world = world(&[(1, Alive), (2, Left)]).recovered(Vec::new());
    report_confirmed(&mut world, 1, 1, []);
    pass_and_confirm(&mut world, GRACE, &[1]);
    assert_eq!(world.running(), [(1, 1)]);
}

#[test]
fn fenced_task_stops_before_it_moves() {
    let mut world = world(&[(1, Alive), (2, Alive)]).recovered(Vec::new());
    report_confirmed(&mut world, 1, 1, []);
    report_confirmed(&mut world, 2, 1, []);
    pass_and_confirm(&mut world, SECOND * 5, &[1, 2]);
    assert_eq!(world.running(), [(1, 1)]);

    world.assigned = Some(id(1));
    world.settle();
    assert!(world.running().is_empty());
    assert_eq!(world.reasons, [StopReason::WriterMoves]);
}

#[test]
fn restarted_daemon_keeps_fenced_tasks_briefly() {
    let mut before = world(&[(1, Alive), (2, Alive)]).recovered(Vec::new());
    report_confirmed(&mut before, 1, 1, []);
    report_confirmed(&mut before, 2, 1, []);
    pass_and_confirm(&mut before, SECOND * 5, &[1, 2]);

    let order = before.started[0].clone();
    let mut world = world(&[(1, Down), (2, Down)]);
    world.intent = before.intent;
    world.agent = Agent::new(id(0), 2);
    let mut world = world.recovered([order].into());

    world.pass(SECOND * 9);
    assert_eq!(world.running(), [(1, 1)]);
    world.pass(SECOND);
    assert!(world.running().is_empty());
}
