//! Finds objects by ID, name or unique ID prefix, as Docker does.

use std::cmp::Reverse;

use shoal_cluster::intent::model::service::Service;
use shoal_cluster::membership::member::Member;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, TaskId, Views};

use crate::http::error::{ApiError, abbreviate};

pub(crate) use shoal_operations::describe::names::{container_name, node_name, service_of};

/// Length of the short IDs in tables.
const SHORT_ID_CHARS: usize = 12;

pub(super) fn service<'a>(views: &'a Views, text: &str) -> Result<&'a Service, ApiError> {
    let named = views.services.iter().find(|service| service.spec.name.folded() == text.to_ascii_lowercase());
    find("service", text, views.services.iter(), |service| service.id.to_string(), named)
}

/// Finds a node. The name `self` means this node.
pub(super) fn node<'a>(views: &'a Views, own: NodeId, text: &str) -> Result<&'a Member, ApiError> {
    if text == "self" {
        return views.member(&own).ok_or_else(|| ApiError::not_found("node", text));
    }

    // Admission keeps names unique, but a node that was wiped and joined again shares its name with its old identity.
    let named: Vec<_> =
        views.listed().filter(|member| member.meta.name.folded() == text.to_ascii_lowercase()).collect();
    let rank = |member: &Member| (member.state.is_up(), !views.removed.contains_key(&member.id));
    let best = named.iter().copied().max_by_key(|member| (rank(member), member.meta.epoch));
    if best.is_some_and(|best| rank(best).1 && named.iter().filter(|member| rank(member) == rank(best)).count() > 1) {
        return Err(ambiguous("node", text, named.len()));
    }

    find("node", text, views.listed(), |member| member.id.to_string(), best)
}

/// Returns `true` if `text` is the node's name, or a prefix of its ID that is at least as long as a short ID.
pub(super) fn is_node(views: &Views, id: &NodeId, text: &str) -> bool {
    text.len() >= SHORT_ID_CHARS && id.to_string().starts_with(text) || node_name(views, id).eq_ignore_ascii_case(text)
}

/// Finds a task by ID or ID prefix. The ID that it had before it got a node also works.
pub(super) fn task<'a>(views: &'a Views, text: &str) -> Result<&'a TaskView, ApiError> {
    let found = find("task", text, views.tasks.iter(), |task| task.report.id.to_string(), None);
    if !matches!(found, Err(ApiError::NotFound(_))) {
        return found;
    }

    // During a partition, a pending task can start on each side.
    let successors = views.tasks.iter().filter(|task| is_short_for(unassigned_id(task), text));
    successors.min_by_key(|task| (!task.desired, task.report.id)).map_or(found, Ok)
}

/// Returns the ID that a task had before it got a node, unless that is still its ID.
pub(super) fn unassigned_id(task: &TaskView) -> Option<TaskId> {
    task.report.origin?.unassigned_id
}

/// Returns `true` if `text` is a task ID, or a prefix of it that is at least as long as a short ID.
pub(super) fn is_short_for(id: Option<TaskId>, text: &str) -> bool {
    text.len() >= SHORT_ID_CHARS && id.is_some_and(|id| id.to_string().starts_with(text))
}

/// Finds a task by the ID or name of its container. Both can be shortened. Tasks on this node have priority.
pub(super) fn container<'a>(views: &'a Views, own: NodeId, text: &str) -> Result<&'a TaskView, ApiError> {
    let wanted = text.strip_prefix('/').unwrap_or(text);
    let created = views.tasks.iter().filter(|task| task.report.state > TaskState::Preparing);
    let (service_name, place) = wanted.split_once('.').unwrap_or_default();
    let service = views.services.iter().find(|service| service.spec.name.as_str() == service_name);
    let named = |task: &&TaskView| {
        let Some(service) = service.filter(|service| service.id == task.report.service) else {
            return service_of(views, task).is_none() && container_name(views, task) == wanted;
        };
        let (place, id) = place.split_once('.').unwrap_or((place, ""));
        let is_there = if service.spec.mode.is_global() {
            is_node(views, &task.node, place)
        } else {
            place == task.report.slot.to_string()
        };
        is_there && task.report.id.to_string().starts_with(id)
    };

    let mut all: Vec<&TaskView> = created.collect();
    // A name without a task ID means the slot's running task, or its most recent task if none is running.
    let ended = |task: &TaskView| task.report.state.is_final().then_some(Reverse(task.report.since_ms));
    all.sort_by_key(|task| (!task.reachable, ended(task), task.node != own));

    let found = all.iter().copied().find(|task| named(task) || has_long_id(task, wanted));

    match find("container", wanted, all.iter().copied(), |task| task.report.id.to_string(), found) {
        Err(ApiError::NotFound(_)) => Err(ApiError::NotFound(format!("No such container: {}", abbreviate(text)))),
        result => result,
    }
}

/// Returns `true` if `text` is the ID that a task finds in its mounts, or the short form of that ID.
fn has_long_id(task: &TaskView, text: &str) -> bool {
    text.len() >= SHORT_ID_CHARS
        && text.bytes().all(|byte| byte.is_ascii_hexdigit())
        && shoal_containers::long_id(&task.report.id.to_string()).starts_with(text)
}

/// Finds the task in which to run a command. This accepts a service name as well as a container's name or ID.
///
/// For a service, this prefers a healthy task that is not being replaced, then a task on this node, then the lowest
/// slot. A task that is still starting is the last choice, so that a failing health check can be examined.
pub(super) fn exec_target<'a>(views: &'a Views, own: NodeId, text: &str) -> Result<&'a TaskView, ApiError> {
    // A name has priority over an ID prefix. Otherwise `db` could select a task of another service.
    let named = views.services.iter().find(|service| service.spec.name.folded() == text.to_ascii_lowercase());
    let Some(service) = named else { return container(views, own, text) };

    let tasks = views.tasks.iter().filter(|task| task.report.service == service.id && task.reachable);
    let live = tasks.filter(|task| matches!(task.report.state, TaskState::Running | TaskState::Starting));
    let best = live.min_by_key(|task| (Reverse(task.report.state), !task.desired, task.node != own, task.report.slot));

    let name = &service.spec.name;
    best.ok_or_else(|| {
        ApiError::Conflict(format!("service {name} has no running task: run `shoal service ps {name}` to see why"))
    })
}

/// Finds an item by full ID, then by name, then by unique ID prefix. `named` is the caller's match by name, if any.
pub(super) fn find<'a, T>(
    kind: &str,
    text: &str,
    all: impl Iterator<Item = &'a T> + Clone,
    id: impl Fn(&T) -> String,
    named: Option<&'a T>,
) -> Result<&'a T, ApiError> {
    let exact = all.clone().find(|item| id(item) == text).or(named);
    if let Some(found) = exact {
        return Ok(found);
    }

    let mut beginning = all.filter(|item| !text.is_empty() && id(item).starts_with(text));
    match (beginning.next(), beginning.count()) {
        (None, _) => Err(ApiError::not_found(kind, text)),
        (Some(found), 0) => Ok(found),
        (Some(_), more) => Err(ambiguous(kind, text, more + 1)),
    }
}

fn ambiguous(kind: &str, text: &str, count: usize) -> ApiError {
    ApiError::BadRequest(format!("{kind} {} is ambiguous ({count} matches found)", abbreviate(text)))
}
