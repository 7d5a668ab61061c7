//! Forecasts the drain of a node, and reports its progress.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_api::escape;
use shoal_api::forecast::Outcome;
use shoal_api::storage::{BlockedService, DrainStatus, RunningJob};
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::home::FORMAT_WITH_HOMES;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::mounts::MountClass;
use shoal_cluster::intent::model::service::{Mode, Service};
use shoal_cluster::plan::forecast::{Change, Forecast};
use shoal_cluster::plan::placement::Inputs;
use shoal_cluster::reports::attempts::Next;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_engine::images::copies;
use shoal_sys::readers;
use tokio::task::JoinError;

use crate::describe::names::{node_name, service_name, slot_name};
use crate::describe::ties::Tie;
use crate::forecast::Prediction;
use crate::status::{ServiceStatus, SlotStatus};

type Slot = (ServiceId, u32);

/// Returns a warning for each service that loses tasks while a node is drained, and for each interrupted job.
pub async fn warnings(views: Arc<Views>, id: NodeId) -> Result<Vec<String>, JoinError> {
    let status = status(views, id).await?;
    let mut waiting = status.blocked.iter().filter(|blocked| blocked.tasks > 0);
    let mut warnings: Vec<String> = waiting.clone().map(BlockedService::describe).collect();
    if waiting.any(|blocked| !blocked.volumes.is_empty()) {
        warnings.push(format!("to move the volumes, run `shoal node drain --move-volumes {}`", status.node));
    }
    warnings.extend(status.jobs.iter().flatten().map(|job| job.describe(&status.node)));
    warnings.extend(status.left_behind);
    Ok(warnings)
}

/// Returns the running services that may stop because the other nodes have no majority once the node `id` has left.
pub async fn stopped_by_leave(views: Arc<Views>, id: NodeId) -> Result<Vec<String>, JoinError> {
    readers::PLANS.run(move |_| needed_after_leave(Views::clone(&views), id)).await
}

fn needed_after_leave(mut views: Views, id: NodeId) -> Vec<String> {
    // Unlike a node that has shut down, a node that has left no longer counts.
    if let Some(member) = views.members.iter_mut().find(|member| member.id == id) {
        Arc::make_mut(&mut member.meta).counts = false;
    }
    needed_by(&views, &Forecast::of(Inputs::clone(&views.inputs), &[Change::Drain(id)]), id)
}

/// Returns `true` if a slot of a replicated service needs a task and has no running task on the node `at`.
pub fn is_starting(views: &Views, slot: &Slot, at: NodeId) -> bool {
    let exists = views.service(&slot.0).is_some_and(|it| it.spec.mode == Mode::Replicated && it.spec.has_slot(slot.1));
    let is_finished = views.attempts.get(slot).is_some_and(|attempts| attempts.next != Next::Another);
    let runs = |task: &TaskView| task.node == at && slot_of(task) == *slot && task.report.state == TaskState::Running;
    exists && !is_finished && !views.tasks_of(&slot.0).iter().any(runs)
}

/// Returns the forecast and the progress of the drain of a node.
pub async fn status(views: Arc<Views>, id: NodeId) -> Result<DrainStatus, JoinError> {
    // A forecast takes about a second for the largest clusters.
    readers::PLANS.run(move |_| status_of(&views, id)).await
}

fn status_of(views: &Views, id: NodeId) -> DrainStatus {
    let tasks = || views.tasks.iter().filter(|task| task.node == id);
    let live: BTreeSet<Slot> = tasks().filter(|task| !task.report.state.is_final()).map(slot_of).collect();
    // The stopped tasks show which slots have left the node, even if the drain began before this request.
    let stopped = tasks().filter(|task| task.report.state == TaskState::Shutdown).map(slot_of);
    let affected: BTreeSet<Slot> = live.iter().copied().chain(stopped).collect();

    let changes = [Change::Drain(id)];
    let prediction = Prediction::of(views, &changes);
    let forecast = &prediction.forecast;

    let mut blocked = Vec::new();
    let mut jobs = Vec::new();
    for service in views.services.iter() {
        if service.spec.mode.is_job() {
            jobs.extend(running_job(views, &prediction, service, id));
        } else {
            blocked.extend(blocked_service(views, &prediction, service, id, &affected));
        }
    }

    let is_moving = |slot: &&Slot| views.assignments.get(slot).is_some_and(|at| is_starting(views, slot, *at));
    DrainStatus {
        node: node_name(views, &id),
        up: is_up(views, &id),
        drained: views.nodes.get(&id).is_some_and(|node| node.spec.availability == Availability::Drain),
        blocked,
        jobs: Some(jobs),
        needed_by: needed_by(views, forecast, id),
        left_behind: left_behind(views, forecast, id, &live),
        running: live.iter().map(|slot| slot_name(views, slot)).collect(),
        starting: affected.iter().filter(is_moving).map(|slot| slot_name(views, slot)).collect(),
        images: copies::moving(views, &id),
    }
}

/// Describes a service if it has slots without a node once the node `id` is drained, because of that drain.
///
/// Slots that have ended for good do not count as tasks. Their service is still listed if it has volumes on the node,
/// so that `--move-volumes` moves them. The volumes of a slot with a host path are not listed, because it cannot
/// follow.
fn blocked_service(
    views: &Views,
    prediction: &Prediction<'_>,
    service: &Service,
    id: NodeId,
    affected: &BTreeSet<Slot>,
) -> Option<BlockedService> {
    let Prediction { before, after, .. } = prediction;
    let is_global = service.spec.mode.is_global();
    let tie_here = |slot: u32| Tie::of(views, service, slot).filter(|tie| tie.node == id);

    // Once the drain has begun, the plan no longer shows which replicas have lost their node through it.
    let has_left = |number: &u32| affected.contains(&(service.id, *number)) || tie_here(*number).is_some();
    let mut slots: BTreeSet<u32> = service.spec.slot_numbers().filter(has_left).collect();
    slots.extend(before.slots(&service.id).map(|(number, _)| number));
    slots.retain(|number| service.spec.has_slot(*number) && after.get(&(service.id, *number)).is_none());
    let first = *slots.first()?;

    // The other slots are no help if their tasks do not work.
    let status = ServiceStatus::of(views, service, now_ms());
    let impact = prediction.impact(&status);
    let stops = impact.is_some_and(|impact| impact.outcome == Outcome::Stops);
    let remaining = if stops { 0 } else { after.slots(&service.id).count() };

    let tasks = slots.iter().filter(|slot| !status.slot(**slot).is_some_and(SlotStatus::has_ended)).count();
    let ties: Vec<Tie> = slots.iter().filter_map(|slot| tie_here(*slot)).collect();
    let movable = ties.iter().filter(|tie| tie.is_movable());
    let volumes: BTreeSet<String> = movable.flat_map(Tie::names).map(ToString::to_string).collect();
    let volumes: Vec<String> = volumes.into_iter().collect();
    // A global service is meant to lose its task on a drained node, unless that is its last task that works.
    if (tasks == 0 && volumes.is_empty()) || (is_global && !stops) {
        return None;
    }

    let node = node_name(views, &id);
    let reason = match (ties.iter().find(|tie| !tie.is_expected()), volumes.as_slice()) {
        (Some(tie), _) => tie.describe(views, "it"),
        (None, []) if is_global => "it is a global service, and no other node has a task of it that works".to_owned(),
        (None, []) => why_unplaced(prediction, service, first),
        (None, [volume]) => format!("its volume {volume} is on {node}"),
        (None, several) => format!("its volumes {} are on {node}", several.join(", ")),
    };
    Some(BlockedService { service: service.spec.name.to_string(), tasks, remaining, volumes, reason })
}

/// Describes a job if it has begun work on the node `id`.
fn running_job(views: &Views, prediction: &Prediction<'_>, job: &Service, id: NodeId) -> Option<RunningJob> {
    let on_node = views.tasks_of(&job.id).iter().filter(|task| task.node == id && task.reachable);
    let tasks: Vec<&TaskView> =
        on_node.filter(|task| (TaskState::Preparing..=TaskState::Running).contains(&task.report.state)).collect();
    if tasks.is_empty() {
        return None;
    }

    let unplaced = tasks.iter().find(|task| prediction.after.get(&slot_of(task)).is_none());
    let obstacle = unplaced.map(|task| match Tie::of(views, job, task.report.slot) {
        Some(tie) => tie.cause(views, "it"),
        None if job.spec.mode.is_global() => "it is a global job".to_owned(),
        None => why_unplaced(prediction, job, task.report.slot),
    });
    let tasks = tasks.iter().map(|task| task.report.id.to_string()).collect();
    Some(RunningJob { service: job.spec.name.to_string(), tasks, obstacle })
}

fn why_unplaced(prediction: &Prediction<'_>, service: &Service, slot: u32) -> String {
    prediction.forecast.after.why(&service.id, slot).map_or("no suitable node".to_owned(), |why| why.to_string())
}

/// Describes the slots that move away from a host path, which happens only before the cluster has homes.
fn left_behind(views: &Views, forecast: &Forecast, id: NodeId, live: &BTreeSet<Slot>) -> Vec<String> {
    let mut described = Vec::new();
    if views.upgrade.in_force >= FORMAT_WITH_HOMES {
        return described;
    }

    let after = forecast.after.assignments();
    let node = node_name(views, &id);
    for service in replicated(views).filter(|service| service.spec.stays_with_data()) {
        for slot in live.range((service.id, 0)..=(service.id, u32::MAX)).filter(|slot| after.get(slot).is_some()) {
            for (_, class) in service.spec.task.container.classified() {
                if let MountClass::HostPath(path) = class {
                    described.push(format!(
                        "{} moves, but its data in {} stays on {node}: to prevent this, first run \
                         `shoal upgrade --finish`",
                        slot_name(views, slot),
                        escape::line(path)
                    ));
                }
            }
        }
    }
    described
}

/// Returns the running services that stop if the drained node `id` shuts down.
fn needed_by(views: &Views, forecast: &Forecast, id: NodeId) -> Vec<String> {
    let stopped = views.stopped_by_shutdown(&forecast.after.assignments(), id);
    let running = views.tasks.iter().filter(|task| task.report.state == TaskState::Running && is_up(views, &task.node));
    let services: BTreeSet<ServiceId> =
        running.map(slot_of).filter(|slot| stopped.contains(slot)).map(|(service, _)| service).collect();
    services.iter().map(|service| service_name(views, service)).collect()
}

fn replicated(views: &Views) -> impl Iterator<Item = &Service> {
    views.services.iter().filter(|service| service.spec.mode == Mode::Replicated)
}

fn slot_of(task: &TaskView) -> Slot {
    (task.report.service, task.report.slot)
}

fn is_up(views: &Views, id: &NodeId) -> bool {
    views.member(id).is_some_and(|member| member.state.is_up())
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::constraint::Constraint;
    use shoal_cluster::intent::model::home::HomeKind;
    use shoal_cluster::intent::model::service::container::{Mount, VolumeName};
    use shoal_cluster::membership::member::MemberState;
    use shoal_cluster::plan::placement::{Placement, ServiceInput};
    use shoal_cluster::reports::attempts::Attempts;
    use shoal_engine::testing::cluster::{node, node_input, views};

    use super::*;
    use crate::describe::ties::tests::{DB, add_home, add_volume};

    /// Returns views in which `db` has a volume on node 1, and `web` has these constraints.
    fn cluster(constraints: Vec<Constraint>) -> Views {
        let data = VolumeName::new("data").unwrap();
        let mut views = views();
        views.services[0].spec.task.container.mounts = vec![Mount::volume(data.clone())];
        views.volumes.insert(data, node(1));

        let pinned = vec![Constraint::node(&node(1))];
        let db = ServiceInput { constraints: pinned, ..ServiceInput::plain(views.services[0].id, 1) };
        let web = ServiceInput { constraints, ..ServiceInput::plain(views.services[1].id, 3) };
        views.inputs = Arc::new(Inputs::new(vec![db, web], vec![node_input(1, "node-a"), node_input(2, "node-b")]));
        views
    }

    #[test]
    fn forecast_names_volumes_and_constraints() {
        let described = |views| status_of(&views, node(1)).blocked.iter().map(BlockedService::describe).collect();
        let free: Vec<String> = described(cluster(Vec::new()));
        assert_eq!(free, ["service db cannot move and stops: its volume data is on node-a"]);

        let constrained: Vec<String> = described(cluster(vec![Constraint::parse("node.hostname==node-a").unwrap()]));
        assert!(constrained[1].contains("service web cannot move") && constrained[1].contains("node.hostname"));
    }

    #[test]
    fn ended_task_does_not_block_but_its_volume_is_listed() {
        let mut views = cluster(Vec::new());
        let slot = (views.services[0].id, 1);
        for (next, tasks) in [(Next::Another, 1), (Next::GivenUp, 0), (Next::Done, 0)] {
            views.attempts.insert(slot, Attempts { next, ..Attempts::default() });
            let blocked = status_of(&views, node(1)).blocked;
            assert_eq!(blocked[0].tasks, tasks);
            assert_eq!(blocked[0].volumes, ["data"]);
        }

        views.volumes.clear();
        assert!(status_of(&views, node(1)).blocked.is_empty());
    }

    #[test]
    fn home_blocks_until_its_task_has_completed_and_is_never_moved() {
        let mut views = views();
        add_volume(&mut views, DB, 1);
        add_home(&mut views, DB, "/srv/db", HomeKind::Written, 1);

        let blocked = status_of(&views, node(1)).blocked;
        let expected =
            "service db cannot move and stops: host path /srv/db and volume data tie it to node node-a; to free";
        assert!(blocked[0].describe().starts_with(expected) && blocked[0].volumes.is_empty(), "{blocked:?}");

        views.attempts.insert((views.services[DB].id, 1), Attempts { next: Next::Done, ..Attempts::default() });
        assert!(status_of(&views, node(1)).blocked.is_empty());
    }

    #[test]
    fn global_service_blocks_only_if_no_other_node_has_a_working_task() {
        let mut views = views();
        views.services[1].spec.mode = Mode::Global;
        let web = ServiceInput { global: true, ..ServiceInput::plain(views.services[1].id, 0) };
        views.inputs = Arc::new(Inputs::new(vec![web], vec![node_input(1, "node-a"), node_input(2, "node-b")]));
        views.assignments = Placement::of(Inputs::clone(&views.inputs)).assignments();

        let task_in = |((_, slot), node)| {
            let mut task = TaskView { node, ..views.tasks[1].clone() };
            task.report.slot = slot;
            task
        };
        let mut tasks: Vec<TaskView> = views.assignments.iter().map(task_in).collect();
        views.tasks = tasks.clone().into();
        assert_eq!(status_of(&views, node(1)).blocked, []);

        tasks.retain(|task| task.node == node(1));
        views.tasks = tasks.into();
        let blocked = status_of(&views, node(1)).blocked;
        assert!(blocked[0].describe().starts_with("service web cannot move and stops: it is a global"), "{blocked:?}");

        views.tasks[0].report.state = TaskState::Failed;
        assert_eq!(status_of(&views, node(1)).blocked, [], "no task works, so none is lost");
    }

    #[test]
    fn drain_waits_for_replacements() {
        let mut views = cluster(vec![Constraint::node(&node(2))]);
        views.assignments = Placement::of(Inputs::clone(&views.inputs)).assignments();
        assert_eq!(status_of(&views, node(1)).running, ["web.1"]);

        views.tasks[1].report.state = TaskState::Shutdown;
        let status = status_of(&views, node(1));
        assert!(status.running.is_empty());
        assert_eq!(status.starting, ["web.1"]);

        views.tasks[2].report.slot = 1;
        assert!(status_of(&views, node(1)).starting.is_empty());
    }

    #[test]
    fn leave_names_the_services_that_lose_the_majority() {
        let mut views = cluster(Vec::new());
        views.services[1].spec.labels.insert("shoal.partition".to_owned(), "fenced".to_owned());
        for member in &mut views.members {
            Arc::make_mut(&mut member.meta).counts = true;
        }
        assert_eq!(needed_after_leave(views.clone(), node(1)), ["web"]);

        let mut fourth = views.members[0].clone();
        fourth.id = node(4);
        views.members.push(fourth);
        assert_eq!(views.members[2].state, MemberState::Down);
        assert!(needed_after_leave(views, node(1)).is_empty(), "two of the three remaining nodes are up");
    }
}
