//! Finds the services whose tasks have moved away from the data in their bind mounts.

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::plan::placement::{Amounts, NodeInput};
use shoal_cluster::{NodeId, Views};

use super::{Fix, problem};
use crate::describe::host_data;
use crate::describe::names::node_name;

const ADVICE: &str = "Tie the service to the node with the right data (`--constraint-add node.hostname==NODE`). If the \
                      nodes share the path or the data does not matter, set `--rebalance on`. See where the tasks ran:";

/// Reports a slot that runs on one node and has also written to a host path on another node.
///
/// Which of the two directories is the right one is unknown: the slot may have failed over, or have returned. The
/// problem therefore lasts until an operator decides, and suggests no command that moves the task.
pub(super) fn left_behind(views: &Views, service: &Service) -> Option<Problem> {
    if service.spec.allows_moves() {
        return None;
    }

    let tasks = views.tasks_of(&service.id);
    for in_slot in tasks.chunk_by(|one, other| one.report.slot == other.report.slot) {
        let slot = in_slot[0].report.slot;
        let Some(current) = views.assignments.get(&(service.id, slot)) else { continue };
        if !in_slot.iter().any(|task| task.node == *current && task.report.may_have_run()) {
            continue;
        }

        for task in in_slot.iter().filter(|task| task.node != *current) {
            if let Some(data) = host_data::left_behind(views, service, slot, &task.node)
                && !is_ruled_out(views, service, &task.node)
            {
                let name = service.spec.name.as_str();
                let other = node_name(views, &task.node);
                let summary = format!("Service {name} has left data behind on {other}");
                let cause =
                    format!("{name}.{slot} runs on {}, but has also run on {other}: {data}", node_name(views, current));
                let fix = Fix::new(ADVICE, format!("shoal service ps {name}"));
                return Some(problem(ProblemKind::DataLeftBehind, name, &summary, &cause, fix));
            }
        }
    }
    None
}

/// Returns `true` if the constraints that the operator has written exclude a node, which may be down.
pub(super) fn is_ruled_out(views: &Views, service: &Service, id: &NodeId) -> bool {
    let Some(member) = views.member(id) else { return false };
    let node = NodeInput {
        id: *id,
        hostname: member.meta.name.to_string(),
        manager: views.is_manager(id),
        os: member.meta.os.clone(),
        architecture: member.meta.architecture.clone(),
        labels: views.nodes.get(id).map_or_default(|node| node.spec.labels.clone()),
        engine_labels: member.meta.labels.clone(),
        capacity: Amounts::default(),
        active: true,
    };

    let spec = views.in_force(service);
    !spec.placement.constraints.iter().all(|constraint| node.meets(constraint))
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::constraint::Constraint;
    use shoal_cluster::intent::model::service::container::{Mount, MountSource};
    use shoal_cluster::plan::placement::{Inputs, Placement, ServiceInput};
    use shoal_cluster::reports::task::{End, INTERRUPTED, TaskState};
    use shoal_engine::testing::cluster::{node, node_input, views};

    use super::*;

    /// Returns the cause after `web.1` has moved from `node-c`, which is down, to `node-a`. Task 0 is the old task.
    fn cause(edit: impl FnOnce(&mut Views)) -> Option<String> {
        let mut views = views();
        let source = MountSource::Bind("/srv/db".to_owned());
        views.services[1].spec.task.container.mounts = vec![Mount { target: "/data".into(), read_only: false, source }];

        let mut old = views.tasks[3].clone();
        old.report.slot = 1;
        views.tasks = vec![old, views.tasks[1].clone()].into();
        let inputs = Inputs::new(vec![ServiceInput::plain(views.services[1].id, 1)], vec![node_input(1, "node-a")]);
        views.assignments = Placement::of(inputs).assignments();

        edit(&mut views);
        left_behind(&views, &views.services[1]).map(|problem| problem.cause)
    }

    #[test]
    fn failover_names_the_path_and_both_nodes() {
        let expected = "web.1 runs on node-a, but has also run on node-c: its data in /srv/db stays on node-c";
        assert_eq!(cause(|_| {}).as_deref(), Some(expected));
        assert_eq!(cause(|views| views.tasks[0].node = node(1)), None);
        assert_eq!(cause(|views| views.tasks[1].report.state = TaskState::Preparing), None);
        assert_eq!(cause(|views| views.services[1].spec.task.container.mounts[0].read_only = true), None);
    }

    #[test]
    fn reported_end_decides_whatever_the_exit_code() {
        for (end, has_data) in [(End::Exited, true), (End::NeverStarted, false)] {
            let found = cause(|views| {
                let old = &mut views.tasks[0].report;
                old.state = TaskState::Failed;
                old.exit_code = Some(127);
                old.reported_end = Some(end);
            });
            assert_eq!(found.is_some(), has_data, "{end:?}");
        }
    }

    #[test]
    fn task_that_never_started_has_left_nothing() {
        for (exit_code, error, has_data) in
            [(Some(1), "", true), (None, INTERRUPTED, true), (Some(125), "", false), (None, "no such image", false)]
        {
            let found = cause(|views| {
                let old = &mut views.tasks[0].report;
                old.state = TaskState::Failed;
                old.exit_code = exit_code;
                old.error = error.to_owned();
            });
            assert_eq!(found.is_some(), has_data, "{exit_code:?} {error}");
        }
    }

    #[test]
    fn decision_of_the_operator_ends_the_problem() {
        for (constraint, remains) in [("node.hostname==node-a", false), ("node.role==manager", true)] {
            let constraints = vec![Constraint::parse(constraint).unwrap()];
            assert_eq!(cause(|views| views.services[1].spec.placement.constraints = constraints).is_some(), remains);
        }
        for (value, remains) in [("on", false), ("off", true)] {
            let labels = [("shoal.rebalance".to_owned(), value.to_owned())].into();
            assert_eq!(cause(|views| views.services[1].spec.labels = labels).is_some(), remains);
        }
    }
}
