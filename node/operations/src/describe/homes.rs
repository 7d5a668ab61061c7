//! Explains why a slot waits for the home of a host path.

use shoal_api::escape;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::writers::{MANY_WRITERS, WRITERS_LABEL};
use shoal_cluster::plan::host_paths::{PathObstacle, PathWait};
use shoal_cluster::reports::waits::Wait;
use shoal_cluster::{NodeId, Views};

use super::names::node_name;
use super::ties::{self, Tie};

/// The time within which all nodes should have checked a new host path. It usually takes less than a second.
const CHECK_MS_MAX: u64 = 30_000;

/// Returns the wait of a slot, if the slot's node confirms that it starts no task because of a host path.
pub fn wait<'a>(views: &'a Views, service: &Service, slot: u32) -> Option<&'a PathWait> {
    let slot = (service.id, slot);
    match views.waits.get(&slot) {
        Some(Wait::Home | Wait::SecondWriter) => views.home_choices.waits.get(&slot),
        _ => None,
    }
}

/// Returns `true` if a wait does not end until an operator changes the service or moves its data.
pub fn needs_operator(wait: &PathWait) -> bool {
    matches!(wait.reason, PathObstacle::Apart(_) | PathObstacle::SecondWriter)
}

/// Returns `true` if a wait is the normal delay before the first task with a host path.
pub fn is_brief(views: &Views, service: &Service, wait: &PathWait, now_ms: u64) -> bool {
    match wait.reason {
        PathObstacle::Unchecked(_) => {
            // The nodes check the paths of a scheduled job when its first run starts.
            let run = service.scheduled.as_ref().and_then(|scheduled| scheduled.runs.open());
            now_ms.abs_diff(run.map_or(service.updated_ms, |run| run.started_ms)) <= CHECK_MS_MAX
        }
        PathObstacle::Unclaimed(node) => is_up(views, &node),
        PathObstacle::Apart(_) | PathObstacle::SecondWriter => false,
    }
}

/// Explains a slot's wait, and names the step that ends it.
pub(crate) fn describe(views: &Views, service: &Service, slot: u32, wait: Option<&PathWait>) -> String {
    // The slot's node can be a moment ahead of this node, or behind it.
    let Some(wait) = wait else {
        return super::waits::on_node(service, Wait::Home).to_owned();
    };

    let path = escape::line(&wait.path);
    match wait.reason {
        PathObstacle::Unchecked(node) => {
            format!("waits until node {} has checked whether it has data in host path {path}", node_name(views, &node))
        }
        PathObstacle::Unclaimed(node) if is_up(views, &node) => {
            format!("is about to start on node {}, next to host path {path}", node_name(views, &node))
        }
        PathObstacle::Unclaimed(node) => {
            let homes: Vec<&str> = ties::writers(views, &node, &wait.path).map(|(name, _)| name.as_str()).collect();
            let waits = format!("waits for host path {path} on node {}, which is down", node_name(views, &node));
            if homes.is_empty() {
                return waits;
            }
            format!(
                "{waits}; start that node, or if the data is lost, run `shoal volume rm --force {}`",
                homes.join(" ")
            )
        }
        PathObstacle::Apart(holder) => apart(views, Tie::of(views, service, slot), &path, &node_name(views, &holder)),
        PathObstacle::SecondWriter => format!(
            "another replica writes to host path {path}, and a second writer corrupts a database: add `:ro` if the \
             tasks only read it, put {{{{.Task.Slot}}}} in the path or allow at most 1 replica per node to give each \
             replica its own directory, or set the service label {WRITERS_LABEL}={MANY_WRITERS} if they can share it"
        ),
    }
}

fn apart(views: &Views, tie: Option<Tie>, path: &str, holder: &str) -> String {
    let Some(tie) = tie else {
        return format!(
            "host path {path} has its data on node {holder}, but another of its host paths has data on another node: \
             copy the files to one node, and add the constraint node.hostname==NODE for that node"
        );
    };

    let node = node_name(views, &tie.node);
    let step = match tie.data().volume() {
        Some(volume) => format!("run `shoal volume move {volume} {holder}`"),
        None => format!("copy the files to {node}"),
    };
    format!(
        "host path {path} has its data on node {holder}, but {}: {step}, or add the constraint node.hostname=={node} \
         to start without that data",
        tie.cause(views, "the slot")
    )
}

fn is_up(views: &Views, node: &NodeId) -> bool {
    views.member(node).is_some_and(|member| member.state.is_up())
}
