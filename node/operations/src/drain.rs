//! Forecasts the drain of a node, and reports its progress.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_api::escape;
use shoal_api::storage::{BlockedService, DrainStatus};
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

use crate::describe::attempts;
use crate::describe::names::{node_name, service_name, slot_name};
use crate::describe::ties::Tie;

type Slot = (ServiceId, u32);

/// Returns a warning for each service that loses tasks while a node is drained.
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
/// that `--move-volumes` moves them. The volumes of a slot with a host path are not listed, because it cannot follow.
fn blocked(views: &Views, forecast: &Forecast, id: NodeId, affected: &BTreeSet<Slot>) -> Vec<BlockedService> {
    let before = forecast.before.assignments();
    let after = forecast.after.assignments();

    let mut blocked = Vec::new();
    for service in replicated(views) {
        let tie_here = |slot: u32| Tie::of(views, service, slot).filter(|tie| tie.node == id);
        let is_blocked = |number: &u32| {
            let slot = (service.id, *number);
            let is_affected = before.get(&slot).is_some() || affected.contains(&slot);
            after.get(&slot).is_none() && (is_affected || tie_here(*number).is_some())
        };

        let slots: Vec<u32> = (1..=service.spec.replicas).filter(is_blocked).collect();
        let Some(first) = slots.first() else { continue };
        let tasks = slots.iter().filter(|slot| !attempts::is_done(views, (service.id, **slot))).count();
        let ties: Vec<Tie> = slots.iter().filter_map(|slot| tie_here(*slot)).collect();
        let movable = ties.iter().filter(|tie| tie.is_movable());
        let volumes: BTreeSet<String> = movable.flat_map(Tie::names).map(ToString::to_string).collect();
        let volumes: Vec<String> = volumes.into_iter().collect();
        if tasks == 0 && volumes.is_empty() {
            continue;
        }

        let node = node_name(views, &id);
        let reason = match (ties.iter().find(|tie| !tie.is_expected()), volumes.as_slice()) {
            (Some(tie), _) => tie.describe(views, "it"),
            (None, []) => {
                forecast.after.why(&service.id, *first).map_or("no suitable node".to_owned(), |why| why.to_string())
            }
            (None, [volume]) => format!("its volume {volume} is on {node}"),
            (None, several) => format!("its volumes {} are on {node}", several.join(", ")),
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
