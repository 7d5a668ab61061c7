//! Forecasts the drain of a node, and reports its progress.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_api::storage::{BlockedService, DrainStatus};
use shoal_cluster::intent::model::node::Availability;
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
use crate::describe::{attempts, host_data};

type Slot = (ServiceId, u32);

/// Returns a warning for each service that loses tasks or leaves data behind while a node is drained.
pub async fn warnings(views: Arc<Views>, id: NodeId) -> Result<Vec<String>, JoinError> {
    let status = status(views, id).await?;
    let mut waiting = status.blocked.iter().filter(|blocked| blocked.tasks > 0);
    let mut warnings: Vec<String> = waiting.clone().map(BlockedService::describe).collect();
    if waiting.any(|blocked| !blocked.volumes.is_empty()) {
        warnings.push(format!("to move the volumes, run `shoal node drain --move-volumes {}`", status.node));
    }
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
    let exists = replicated(views).any(|service| service.id == slot.0 && service.spec.has_slot(slot.1));
    let is_finished = views.attempts.get(slot).is_some_and(|attempts| attempts.next != Next::Another);
    let runs = |task: &TaskView| task.node == at && slot_of(task) == *slot && task.report.state == TaskState::Running;
    exists && !is_finished && !views.tasks.iter().any(runs)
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

    let forecast = Forecast::of(Inputs::clone(&views.inputs), &[Change::Drain(id)]);
    let is_moving = |slot: &&Slot| views.assignments.get(slot).is_some_and(|at| is_starting(views, slot, *at));
    DrainStatus {
        node: node_name(views, &id),
        up: is_up(views, &id),
        drained: views.nodes.get(&id).is_some_and(|node| node.spec.availability == Availability::Drain),
        blocked: blocked(views, &forecast, id, &affected),
        needed_by: needed_by(views, &forecast, id),
        left_behind: left_behind(views, &forecast, id, &live),
        running: live.iter().map(|slot| slot_name(views, slot)).collect(),
        starting: affected.iter().filter(is_moving).map(|slot| slot_name(views, slot)).collect(),
        images: copies::moving(views, &id),
    }
}

/// Returns the services that have slots without a node once the node `id` is drained, because of that drain.
///
/// Slots that have completed do not count as tasks. Their service is still listed if it has volumes on the node, so
/// that `--move-volumes` moves them.
fn blocked(views: &Views, forecast: &Forecast, id: NodeId, affected: &BTreeSet<Slot>) -> Vec<BlockedService> {
    let before = forecast.before.assignments();
    let after = forecast.after.assignments();

    let mut blocked = Vec::new();
    for service in replicated(views) {
        let (_, task) = views.effective(service);
        let volumes_here = |slot: u32| {
            let here = task.container.volumes_of_slot(slot).filter(|name| views.volumes.get(name) == Some(&id));
            here.map(|name| name.to_string())
        };
        let is_blocked = |number: &u32| {
            let slot = (service.id, *number);
            let is_affected = before.get(&slot).is_some() || affected.contains(&slot);
            after.get(&slot).is_none() && (is_affected || volumes_here(*number).next().is_some())
        };

        let slots: Vec<u32> = (1..=service.spec.replicas).filter(is_blocked).collect();
        let Some(first) = slots.first() else { continue };
        let tasks = slots.iter().filter(|slot| !attempts::is_done(views, (service.id, **slot))).count();
        let volumes: BTreeSet<String> = slots.iter().flat_map(|slot| volumes_here(*slot)).collect();
        let volumes: Vec<String> = volumes.into_iter().collect();
        if tasks == 0 && volumes.is_empty() {
            continue;
        }

        let node = node_name(views, &id);
        let reason = match volumes.as_slice() {
            [] => forecast.after.why(&service.id, *first).map_or("no suitable node".to_owned(), |why| why.to_string()),
            [volume] => format!("its volume {volume} is on {node}"),
            several => format!("its volumes {} are on {node}", several.join(", ")),
        };
        blocked.push(BlockedService {
            service: service.spec.name.to_string(),
            tasks,
            remaining: after.slots(&service.id).count(),
            volumes,
            reason,
        });
    }
    blocked
}

/// Returns the running services that stop if the drained node `id` shuts down.
fn needed_by(views: &Views, forecast: &Forecast, id: NodeId) -> Vec<String> {
    let stopped = views.stopped_by_shutdown(&forecast.after.assignments(), id);
    let running = views.tasks.iter().filter(|task| task.report.state == TaskState::Running && is_up(views, &task.node));
    let services: BTreeSet<ServiceId> =
        running.map(slot_of).filter(|slot| stopped.contains(slot)).map(|(service, _)| service).collect();
    services.iter().map(|service| service_name(views, service)).collect()
}

/// Describes the slots with a live task on the node `id` that move away from their data in a bind mount.
fn left_behind(views: &Views, forecast: &Forecast, id: NodeId, live: &BTreeSet<Slot>) -> Vec<String> {
    let after = forecast.after.assignments();

    let mut described = Vec::new();
    for service in replicated(views) {
        for slot in live.range((service.id, 0)..=(service.id, u32::MAX)) {
            if let Some(to) = after.get(slot)
                && let Some(data) = host_data::left_behind(views, service, slot.1, &id)
            {
                described.push(format!("{} moves to {}, but {data}", slot_name(views, slot), node_name(views, to)));
            }
        }
    }
    described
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
    use shoal_cluster::intent::model::service::container::{Mount, MountSource, VolumeName};
    use shoal_cluster::membership::member::MemberState;
    use shoal_cluster::plan::placement::{Placement, ServiceInput};
    use shoal_cluster::reports::attempts::Attempts;
    use shoal_engine::testing::cluster::{node, node_input, views};

    use super::*;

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
    fn completed_task_does_not_block_but_its_volume_is_listed() {
        let mut views = cluster(Vec::new());
        let slot = (views.services[0].id, 1);
        for (next, tasks) in [(Next::Another, 1), (Next::GivenUp, 1), (Next::Done, 0)] {
            views.attempts.insert(slot, Attempts { next, ..Attempts::default() });
            let blocked = status_of(&views, node(1)).blocked;
            assert_eq!(blocked[0].tasks, tasks);
            assert_eq!(blocked[0].volumes, ["data"]);
        }

        views.volumes.clear();
        assert!(status_of(&views, node(1)).blocked.is_empty());
    }

    #[test]
    fn forecast_names_the_bind_mounts_that_tasks_move_away_from() {
        let left_behind = |constraints| {
            let mut views = cluster(constraints);
            let source = MountSource::Bind("/srv/web".to_owned());
            let mount = Mount { target: "/data".to_owned(), read_only: false, source };
            views.services[1].spec.task.container.mounts = vec![mount];
            status_of(&views, node(1)).left_behind
        };

        assert_eq!(left_behind(Vec::new()), ["web.1 moves to node-b, but its data in /srv/web stays on node-a"]);
        assert!(left_behind(vec![Constraint::node(&node(1))]).is_empty(), "a task that cannot move leaves nothing");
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
