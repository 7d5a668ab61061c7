//! Tests that forecasts and views show the running tasks of jobs where they are.

use std::time::Duration;

use crate::support::{World, node_id, spec};
use shoal_cluster::Command;
use shoal_cluster::intent::model::service::{Mode, RestartCondition, ServiceSpec};
use shoal_cluster::plan::forecast::{Change, Forecast};
use shoal_cluster::plan::placement::{Assignments, Inputs};

#[test]
fn failure_moves_only_the_lost_job_tasks() {
    let mut world = World::new(4);
    world.run_until("the nodes agree", World::agreed);
    for number in 0..8 {
        let mut job = ServiceSpec { mode: Mode::ReplicatedJob { concurrent: 3 }, ..spec(&format!("job{number}"), 3) };
        job.task.restart.condition = RestartCondition::OnFailure;
        world.apply(0, Command::CreateService(job)).unwrap();
    }
    world.run(Duration::from_secs(10));

    let changes = [Change::Fail(node_id(3))];
    let views = world.views(0);
    let planned = Forecast::of(Inputs::clone(&views.inputs), &changes).after.assignments();
    let predicted = views.with_running_jobs(planned.clone(), &changes);
    assert_ne!(predicted, planned, "the failure must move a runner of a healthy node");

    world.crash(3);
    world.run(Duration::from_secs(45));

    let desired = world.views(0).tasks.iter().filter(|task| task.desired);
    let actual: Assignments = desired.map(|task| ((task.report.service, task.report.slot), task.node)).collect();
    assert_eq!(actual.len(), 24);
    assert_eq!(actual, predicted);
}
