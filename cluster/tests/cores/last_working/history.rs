//! Tests the history of a stack, and which deployments a rollback undoes together.

use shoal_cluster::intent::model::release::{Release, ReleasePlan, Stage};
use shoal_cluster::limits::RELEASES_MAX;

use super::*;

pub(super) fn start(world: &mut World, id: u64) {
    let plan = ReleasePlan { changes: vec!["update service web".to_owned()], ..ReleasePlan::default() };
    report(world, id, [ReleaseEvent::Started(plan)]);
}

fn report(world: &mut World, id: u64, events: impl IntoIterator<Item = ReleaseEvent>) {
    for event in events {
        within(world, id, Command::RecordRelease(event));
    }
}

fn history(world: &mut World) -> Vec<Release> {
    world.core(0).intent().releases().of_stack(&deployment(0).stack).into_iter().cloned().collect()
}

fn stages(world: &mut World) -> Vec<Stage> {
    history(world).iter().map(|release| release.stage).collect()
}

fn deploy_worker(world: &mut World, id: u64, release: u8) {
    let current = world.core(0).intent().service_named(&spec("worker", 1).name).unwrap().clone();
    let mut spec = current.spec.clone();
    set_image(&mut spec, release);
    within(world, id, Command::DeployService { id: current.id, version: current.index, spec });
}

fn with_worker() -> World {
    let mut world = running(&[]);
    let mut worker = ServiceSpec { labels: labels(&[]), ..spec("worker", 1) };
    set_image(&mut worker, 1);
    world.apply(0, Command::CreateService(worker)).unwrap();
    world.run(MINUTE);
    world
}

#[test]
fn rollback_undoes_a_deployment_with_its_continuation() {
    use ReleaseEvent::{Failed, Succeeded, Written};

    for (events, expected) in [(vec![], 1), (vec![Failed], 1), (vec![Written], 2), (vec![Written, Succeeded], 2)] {
        let mut world = with_worker();
        start(&mut world, 2);
        deploy_worker(&mut world, 2, 2);
        report(&mut world, 2, events.clone());
        world.run(MINUTE);

        start(&mut world, 3);
        deploy(&mut world, 3, web(2, FailureAction::Pause, &[]));
        report(&mut world, 3, [Written, Succeeded]);
        world.run(MINUTE);

        roll_back_stack(&mut world, 3).unwrap();
        world.run(MINUTE);
        assert_eq!(world.releases(), [1, 1, 1, expected], "{events:?}");
        assert_eq!(stages(&mut world)[0], Stage::Undone);
        assert_eq!(stages(&mut world)[1] == Stage::Undone, expected == 1, "{events:?}");
    }
}

#[test]
fn deployment_without_changes_is_recorded_only_if_it_finishes_another() {
    let empty = [ReleaseEvent::Started(ReleasePlan::default()), ReleaseEvent::Written, ReleaseEvent::Succeeded];
    let mut world = with_worker();
    start(&mut world, 2);
    deploy_worker(&mut world, 2, 2);

    report(&mut world, 3, empty.clone());
    report(&mut world, 4, empty);
    assert_eq!(stages(&mut world), [Stage::Succeeded, Stage::Started]);

    start(&mut world, 5);
    assert!(!history(&mut world)[0].continues);
}

#[test]
fn history_is_limited_and_ends_with_its_stack() {
    let mut world = running(&[]);
    for id in 0..30 {
        start(&mut world, id);
    }
    let plan = ReleasePlan { changes: vec!["é".repeat(1_000); 1_000], ..ReleasePlan::default() };
    report(&mut world, 30, [ReleaseEvent::Started(plan)]);

    let releases = history(&mut world);
    assert_eq!((releases.len(), releases[0].position.sequence), (RELEASES_MAX, 31));
    assert_eq!(releases[0].plan.changes.last().unwrap(), "and 901 more");

    let web = world.only_service(0);
    world.apply(0, Command::RemoveService(web.id)).unwrap();
    assert_eq!(stages(&mut world), []);
}
