//! Tests that forecasts and views show the running tasks of jobs where they are.

use std::time::Duration;

use crate::support::{World, node_id, spec};
use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::intent::model::service::{Mode, RestartCondition, ServiceSpec};
use shoal_cluster::plan::forecast::{Change, Forecast};
use shoal_cluster::plan::placement::{Assignments, Inputs};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{Command, Input, TaskEvent};

#[test]
fn failure_moves_only_the_lost_job_tasks() {
    let mut world = World::new(4);
    world.run_until("the nodes agree", World::agreed);
    for number in 0..16 {
        let mut job = ServiceSpec { mode: Mode::ReplicatedJob { concurrent: 3 }, ..spec(&format!("job{number}"), 3) };
        job.task.restart.condition = RestartCondition::OnFailure;
        world.apply(0, Command::CreateService(job)).unwrap();
    }
    world.run(Duration::from_secs(10));

    // It depends on the ids of the jobs which failures make the plan move a runner of a healthy node.
    let views = world.views(0);
    let mut failures = (1..4).filter_map(|lost| {
        let changes = [Change::Fail(node_id(lost))];
        let planned = Forecast::of(Inputs::clone(&views.inputs), &changes).after.assignments();
        let predicted = views.with_running_jobs(planned.clone(), &changes);
        (predicted != planned).then_some((lost, predicted))
    });
    let (lost, predicted) = failures.next().expect("some failure must move a runner of a healthy node");

    world.crash(lost);
    world.run(Duration::from_secs(45));

    let desired = world.views(0).tasks.iter().filter(|task| task.desired);
    let actual: Assignments = desired.map(|task| ((task.report.service, task.report.slot), task.node)).collect();
    assert_eq!(actual.len(), 48);
    assert_eq!(actual, predicted);
}

#[test]
fn starting_job_task_stays_desired_on_a_paused_node() {
    let mut world = World::settled(2);
    let mut job = ServiceSpec { mode: Mode::ReplicatedJob { concurrent: 1 }, ..spec("job", 1) };
    job.task.restart.condition = RestartCondition::OnFailure;
    world.apply(0, Command::CreateService(job)).unwrap();
    world.run(Duration::from_secs(10));
    let node = world.nodes.iter().position(|node| !node.containers.is_empty()).unwrap();

    // Tasks of this world run at once, so a new daemon has to find the task before its health check has passed.
    let containers = std::mem::take(&mut world.nodes[node].containers);
    let found = containers.values().map(|order| (order.clone(), TaskState::Starting)).collect();
    world.crash(node);
    world.start(node);
    world.nodes[node].containers = containers;
    world.input(node, Input::Task(TaskEvent::Recovered(found)));
    world.run(Duration::from_secs(10));

    let spec = NodeSpec { availability: Availability::Pause, ..NodeSpec::default() };
    world.apply(0, Command::UpdateNode { node: node_id(node), version: 0, spec }).unwrap();
    world.run(Duration::from_secs(10));

    let tasks = Vec::from_iter(world.views(0).tasks.iter().map(|task| (task.report.state, task.desired)));
    assert_eq!(tasks, [(TaskState::Starting, true)]);
}
