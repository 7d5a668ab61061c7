//! Tests every activity and cause of a slot, with its counts, its text, its next step and its problem.

use std::sync::Arc;

use shoal_cluster::TaskId;
use shoal_cluster::intent::model::home::HomeKind;
use shoal_cluster::intent::model::service::Mode;
use shoal_cluster::plan::host_paths::PathObstacle;
use shoal_cluster::plan::placement::{Inputs, ServiceInput};
use shoal_cluster::reports::attempts::{Attempts, Next};
use shoal_cluster::reports::standing::Failover;
use shoal_cluster::reports::waits::Wait;
use shoal_engine::testing::cluster::{NOW_MS, node};

use super::*;
use crate::describe::ties::tests::{DB, add_home, add_wait};
use crate::problems::of_cluster;

const HOUR_MS: u64 = 3_600_000;
const WHY: &str = "shoal why db.1";
const LOGS: &str = "shoal service logs --tail 50 db";

/// Returns views in which the only slot of `db` is assigned to `node-a`, and has these tasks there.
fn with(states: &[TaskState]) -> Views {
    let mut views = shoal_engine::testing::views();
    let db = views.services[DB].id;
    views.assignments = [((db, 1), node(1))].into_iter().collect();

    let mut tasks = Vec::new();
    for (state, number) in states.iter().zip(1..) {
        let mut task = views.tasks[1].clone();
        task.desired = !state.is_final();
        task.report.id = TaskId([number; 16]);
        task.report.service = db;
        task.report.state = *state;
        task.report.exit_code = state.is_final().then_some(i32::from(*state == TaskState::Failed));
        tasks.push(task);
    }
    views.tasks = tasks.into();
    views
}

fn edited(mut views: Views, edit: impl FnOnce(&mut Views)) -> Views {
    edit(&mut views);
    views
}

fn after_exits(states: &[TaskState], in_a_row: u64, next: Next) -> Views {
    let past = Attempts { ended: in_a_row, in_a_row, next, since_ms: NOW_MS, ..Attempts::default() };
    edited(with(states), |views| drop(views.attempts.insert((views.services[DB].id, 1), past)))
}

fn without_nodes(views: &mut Views) {
    views.inputs = Arc::new(Inputs::new(vec![ServiceInput::plain(views.services[DB].id, 1)], Vec::new()));
    views.assignments = Default::default();
}

/// Checks `db`. `state` has its activity, cause and counts, and `problem` the code and the command of its problem.
#[track_caller]
fn check(views: &Views, state: &str, text: &str, problem: Option<(&str, &str)>) {
    let status = ServiceStatus::of(views, &views.services[DB], NOW_MS);
    let slot = status.slots.first().or(status.without_node.as_ref()).unwrap();

    let activity = format!("{:?}", slot.activity);
    let names: Vec<&str> = activity.split(|it: char| !it.is_alphabetic()).take(2).collect();
    assert_eq!(format!("{} {}/{}", names.join(" "), status.working(), status.wanted()), state);

    let reason = status.reason(slot).unwrap_or_default();
    assert!(reason.starts_with(text) && reason.is_empty() == text.is_empty(), "{reason}");

    let found = of_cluster(views, NOW_MS).into_iter().find(|found| found.subject == "db");
    assert_eq!(found.as_ref().map(|found| (found.kind.word(), found.command.as_str())), problem);
    assert!(found.is_none_or(|found| found.cause.contains(&reason)));
}

fn degraded(command: &str) -> Option<(&str, &str)> {
    Some(("service-degraded", command))
}

#[test]
fn working_finished_and_starting_slots_are_no_problem() {
    use TaskState::{Complete, Failed, Preparing, Running, Starting};

    check(&with(&[Running]), "Steady 1/1", "", None);
    check(&after_exits(&[Running, Failed], 1, Next::Another), "Steady 1/1", "", None);
    check(&after_exits(&[Complete], 1, Next::Done), "Finished 0/0", "has completed", None);
    check(&after_exits(&[Complete], 5, Next::Another), "Starting Exited 0/1", "ended 5 times", None);
    check(&with(&[Preparing]), "Starting Preparing 0/1", "is pulling its image", None);
    check(&with(&[Starting]), "Starting Starting 0/1", "is starting", None);
    check(&with(&[Starting, Running]), "Starting Starting 1/1", "is starting", None);

    let moving = edited(with(&[Running]), |views| views.tasks[0].desired = false);
    check(&moving, "Starting Unreported 1/1", "is about to start", None);

    let mut moved_later = after_exits(&[Running], 3, Next::Another);
    moved_later.attempts.values_mut().for_each(|past| past.since_ms -= 24 * HOUR_MS);
    check(&moved_later, "Steady 1/1", "", None);
}

#[test]
fn waiting_slot_names_its_obstacle() {
    check(&with(&[]), "Waiting Unreported 0/1", "is about to start", degraded(WHY));
    check(&with(&[TaskState::Stopping]), "Starting Stopping 0/1", "waits until its previous task", degraded(WHY));

    let slow = edited(with(&[TaskState::Preparing]), |views| views.tasks[0].report.since_ms -= HOUR_MS);
    check(&slow, "Waiting Preparing 0/1", "is pulling its image", degraded(WHY));

    check(&edited(with(&[]), without_nodes), "Waiting NoNode 0/1", "no ", degraded("shoal node ls"));

    let tied = edited(with(&[]), |views| add_home(views, DB, "/srv/db", HomeKind::Written, 3));
    let text = "waits for host path /srv/db on node node-c, which is down";
    check(&tied, "Waiting Volume 0/1", text, degraded("shoal volume ls | grep -w node-c"));

    let second = edited(with(&[]), |views| add_wait(views, PathObstacle::SecondWriter));
    check(&second, "Waiting HostPath 0/1", "another replica writes", degraded("shoal service scale db=1"));

    let mut views = with(&[]);
    let db = views.services[DB].id;
    views.failovers.insert(node(1), Failover { waiting: [db].into(), ..Failover::default() });
    check(&views, "Waiting Failover 0/1", "waits for the failover delay", degraded(WHY));

    views.waits.insert((db, 1), Wait::Addresses);
    check(&views, "Waiting Agent 0/1", "waits for an address", degraded(WHY));
}

#[test]
fn failing_slot_does_not_work_even_while_its_task_is_up() {
    use TaskState::{Failed, Running, Starting};

    check(&after_exits(&[Failed], 2, Next::Another), "Failing Exited 0/1", "failed 2 times, next try", degraded(LOGS));
    check(&after_exits(&[Starting, Failed], 1, Next::Another), "Failing Starting 0/1", "is starting", degraded(LOGS));
    check(&after_exits(&[Running, Failed], 3, Next::Another), "Failing CrashLoop 0/1", "restarts", degraded(LOGS));
    check(&after_exits(&[Failed], 2, Next::GivenUp), "GivenUp Exited 0/1", "given up after 2 attempts", degraded(LOGS));

    let overdue = edited(with(&[Starting]), |views| views.tasks[0].report.error = "unhealthy".to_owned());
    let command = "shoal service update --health-start-period 10m db";
    check(&overdue, "Failing Overdue 0/1", "has failed its health check", degraded(command));
}

#[test]
fn earlier_task_serves_while_its_successor_fails_or_waits() {
    for (next, state, text) in
        [(Next::Another, "Failing Exited 1/1", "failed 3 times"), (Next::GivenUp, "GivenUp Exited 1/1", "given up")]
    {
        let mut views = after_exits(&[TaskState::Running, TaskState::Failed], 3, next);
        views.tasks[0].report.revision = 1;
        check(&views, state, text, None);
    }

    let mut stranded = edited(with(&[TaskState::Running]), without_nodes);
    stranded.tasks[0].desired = false;
    check(&stranded, "Waiting NoNode 1/1", "no ", Some(("placement-blocked", "shoal node ls")));
}

#[test]
fn global_service_or_job_without_a_node_has_not_completed() {
    for mode in [Mode::Global, Mode::GlobalJob] {
        let mut views = edited(with(&[]), without_nodes);
        views.services[DB].spec.mode = mode;
        check(&views, "Waiting NoNode 0/0", "no ", Some(("placement-blocked", "shoal node ls")));
    }
}
