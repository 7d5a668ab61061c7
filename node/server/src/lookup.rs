//! Finds objects by ID, name or unique ID prefix, as Docker does.

use std::cmp::Reverse;

use data_encoding::HEXLOWER;
use shoal_cluster::id::{ID_TEXT_LENGTH, IdPrefix};
use shoal_cluster::intent::model::deployment::STACK_LABEL;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::membership::member::Member;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, ObjectId, ServiceId, TaskId, Views};

use crate::http::error::{ApiError, abbreviate};

pub(crate) use shoal_operations::describe::names::{container_name, node_name, service_of};

/// Length of the short IDs in tables.
const SHORT_ID_CHARS: usize = 12;

/// An ID or the start of an ID, as a client has typed it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TypedId {
    /// `None` if no ID starts with the text.
    prefix: Option<IdPrefix>,
    length: usize,
}

impl TypedId {
    pub(crate) fn new(text: &str) -> Self {
        Self { prefix: IdPrefix::parse(text), length: text.len() }
    }

    pub(crate) fn is_prefix_of(self, id: [u8; 16]) -> bool {
        self.prefix.is_some_and(|prefix| prefix.matches(id))
    }

    /// Like [`Self::is_prefix_of`], but the text must be at least as long as a short ID.
    pub(crate) fn is_short_for(self, id: [u8; 16]) -> bool {
        self.length >= SHORT_ID_CHARS && self.is_prefix_of(id)
    }
}

/// Returns `true` if an ID passes the `id` filter of a list. A filter without values selects everything.
pub(crate) fn passes_id_filter(filter: &[TypedId], id: [u8; 16]) -> bool {
    filter.is_empty() || filter.iter().any(|typed| typed.is_prefix_of(id))
}

pub(super) fn service<'a>(views: &'a Views, text: &str) -> Result<&'a Service, ApiError> {
    match ObjectId::parse(text).and_then(|id| views.service(&ServiceId(id.0))) {
        Some(service) => Ok(service),
        None => find("service", text, views.services.iter(), |service| service.id.0, views.services.named(text)),
    }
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

    find("node", text, views.listed(), |member| member.id.shown(), best)
}

/// Returns `true` if `text` is the node's name, or a prefix of its ID that is at least as long as a short ID.
pub(super) fn is_node(views: &Views, id: &NodeId, text: &str) -> bool {
    TypedId::new(text).is_short_for(id.shown()) || node_name(views, id).eq_ignore_ascii_case(text)
}

/// Finds a task by ID or ID prefix. The ID that it had before it got a node also works.
pub(super) fn task<'a>(views: &'a Views, text: &str) -> Result<&'a TaskView, ApiError> {
    if let Some(task) = task_with_id(views, text) {
        return Ok(task);
    }

    let found = find("task", text, views.tasks.iter(), |task| task.report.id.0, None);
    if !matches!(found, Err(ApiError::NotFound(_))) {
        return found;
    }

    // During a partition, a pending task can start on each side.
    let typed = TypedId::new(text);
    let successors = views.tasks.iter().filter(|task| unassigned_id(task).is_some_and(|id| typed.is_short_for(id.0)));
    successors.min_by_key(|task| (!task.desired, task.report.id)).map_or(found, Ok)
}

/// Returns the task whose full ID is `text`.
pub(super) fn task_with_id<'a>(views: &'a Views, text: &str) -> Option<&'a TaskView> {
    views.task(&TaskId(ObjectId::parse(text)?.0))
}

/// Returns the ID that a task had before it got a node, unless that is still its ID.
pub(super) fn unassigned_id(task: &TaskView) -> Option<TaskId> {
    task.report.origin?.unassigned_id
}

/// Finds a task by the ID or name of its container. Both can be shortened. Tasks on this node have priority.
pub(super) fn container<'a>(views: &'a Views, own: NodeId, text: &str) -> Result<&'a TaskView, ApiError> {
    let wanted = text.trim_prefix('/');
    let is_created = |task: &&TaskView| task.report.state > TaskState::Preparing;

    let mut exact: Vec<&TaskView> = match task_with_id(views, wanted) {
        // Another node can report the same ID.
        Some(task) => views.tasks_of(&task.report.service).iter().filter(|it| it.report.id == task.report.id).collect(),
        None if wanted.contains('.') => with_container_name(views, wanted),
        None => with_long_id(views, wanted),
    };
    exact.retain(is_created);

    // A name without a task ID means the slot's running task, or its most recent task if none is running.
    let ended = |task: &TaskView| task.report.state.is_final().then_some(Reverse(task.report.since_ms));
    if let Some(task) = exact.into_iter().min_by_key(|task| (!task.reachable, ended(task), task.node != own)) {
        return Ok(task);
    }

    match find("container", wanted, views.tasks.iter().filter(is_created), |task| task.report.id.0, None) {
        Err(ApiError::NotFound(_)) => Err(ApiError::NotFound(format!("No such container: {}", abbreviate(text)))),
        result => result,
    }
}

/// Returns the tasks that match a name of the form `SERVICE.PLACE` or `SERVICE.PLACE.TASK`.
fn with_container_name<'a>(views: &'a Views, name: &str) -> Vec<&'a TaskView> {
    let (service_name, rest) = name.split_once('.').unwrap_or_default();
    let (place, id) = rest.split_once('.').unwrap_or((rest, ""));
    let id = TypedId::new(id);

    let mut tasks = Vec::new();
    if let Some(service) = views.services.named(service_name)
        && service.spec.name.as_str() == service_name
    {
        let is_there = |task: &TaskView| {
            if service.spec.mode.is_global() {
                is_node(views, &task.node, place)
            } else {
                place == task.report.slot.to_string()
            }
        };
        tasks.extend(
            views.tasks_of(&service.id).iter().filter(|task| id.is_prefix_of(task.report.id.0) && is_there(task)),
        );
    }

    // The containers of a removed service are named after its ID.
    if let Some(removed) = ObjectId::parse(service_name).map(|id| ServiceId(id.0))
        && views.service(&removed).is_none()
    {
        tasks.extend(views.tasks_of(&removed).iter().filter(|task| container_name(views, task) == name));
    }
    tasks
}

/// Returns the tasks that find `text` as their ID in their mounts, or as the short form of that ID.
fn with_long_id<'a>(views: &'a Views, text: &str) -> Vec<&'a TaskView> {
    if text.len() < SHORT_ID_CHARS {
        return Vec::new();
    }

    // A long ID encodes the characters of the task's ID, so its start selects the few candidates.
    let Ok(decoded) = HEXLOWER.decode(&text.as_bytes()[..SHORT_ID_CHARS]) else { return Vec::new() };
    let decoded = String::from_utf8_lossy(&decoded);
    let start = TypedId::new(&decoded);

    let candidates = views.tasks.iter().filter(|task| start.is_prefix_of(task.report.id.0));
    candidates.filter(|task| shoal_containers::long_id(&task.report.id.to_string()).starts_with(text)).collect()
}

/// Finds the task in which to run a command. This accepts a service name as well as a container's name or ID.
///
/// For a service, this prefers a healthy task that is not being replaced, then a task on this node, then the lowest
/// slot. A task that is still starting is the last choice, so that a failing health check can be examined.
pub(super) fn exec_target<'a>(views: &'a Views, own: NodeId, text: &str) -> Result<&'a TaskView, ApiError> {
    // A name has priority over an ID prefix. Otherwise `db` could select a task of another service.
    let Some(service) = views.services.named(text) else {
        return container(views, own, text).map_err(|error| with_suggestion(views, text, error));
    };

    let tasks = views.tasks_of(&service.id).iter().filter(|task| task.reachable);
    let live = tasks.filter(|task| matches!(task.report.state, TaskState::Running | TaskState::Starting));
    let best = live.min_by_key(|task| (Reverse(task.report.state), !task.desired, task.node != own, task.report.slot));

    let name = &service.spec.name;
    best.ok_or_else(|| {
        ApiError::Conflict(format!("service {name} has no running task: run `shoal service ps {name}` to see why"))
    })
}

/// Suggests the services of stacks whose files use `text` as their name.
fn with_suggestion(views: &Views, text: &str, error: ApiError) -> ApiError {
    let ApiError::NotFound(message) = &error else { return error };
    let has_short_name = |service: &&Service| {
        let stack = service.spec.labels.get(STACK_LABEL);
        stack.is_some_and(|stack| service.spec.name.as_str() == format!("{stack}_{text}"))
    };

    let names: Vec<&str> = views.services.iter().filter(has_short_name).map(|it| it.spec.name.as_str()).collect();
    match names[..] {
        [] => error,
        [name] => ApiError::NotFound(format!("{message}: did you mean {name}?")),
        [first, second, ..] => ApiError::NotFound(format!("{message}: add the stack, as in {first} or {second}")),
    }
}

/// Finds an item by full ID, then by name, then by unique ID prefix. `named` is the caller's match by name, if any.
pub(super) fn find<'a, T>(
    kind: &str,
    text: &str,
    all: impl Iterator<Item = &'a T>,
    id: impl Fn(&T) -> [u8; 16],
    named: Option<&'a T>,
) -> Result<&'a T, ApiError> {
    let typed = TypedId::new(text);
    let mut matching = all.filter(|item| typed.is_prefix_of(id(item)));
    let with_full_id = if text.len() == ID_TEXT_LENGTH { matching.next() } else { None };

    match with_full_id.or(named) {
        Some(found) => Ok(found),
        None => unique(kind, text, matching),
    }
}

/// Returns the only item among those whose ID starts with `text`.
pub(super) fn unique<T>(kind: &str, text: &str, mut matching: impl Iterator<Item = T>) -> Result<T, ApiError> {
    let first = if text.is_empty() { None } else { matching.next() };
    let found = first.ok_or_else(|| ApiError::not_found(kind, text))?;

    match matching.count() {
        0 => Ok(found),
        more => Err(ambiguous(kind, text, more + 1)),
    }
}

fn ambiguous(kind: &str, text: &str, count: usize) -> ApiError {
    ApiError::BadRequest(format!("{kind} {} is ambiguous ({count} matches found)", abbreviate(text)))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use shoal_engine::testing::views;

    use super::*;

    #[test]
    fn containers_are_found_by_each_form_of_their_name_and_id() {
        let mut views = views();
        let wanted = views.tasks.iter().find(|task| task.report.state == TaskState::Running).unwrap().clone();
        let id = wanted.report.id.to_string();
        let long_id = shoal_containers::long_id(&id);
        let name = container_name(&views, &wanted);
        let found = |views: &Views, text: &str| container(views, wanted.node, text).ok().map(|task| task.report.id);

        for text in [&id[..], &id[..12], &long_id[..], &long_id[..13], &name[..], &name[..name.len() - 5]] {
            assert_eq!(found(&views, text), Some(wanted.report.id), "{text}");
        }
        for text in ["", "/", ".", &name.to_uppercase(), &long_id[..11], &format!("{}00", &long_id[..12])] {
            assert_eq!(found(&views, text), None, "{text}");
        }

        views.services.retain(|service| service.id != wanted.report.service);
        assert_eq!(found(&views, &name), None);
        assert_eq!(found(&views, &container_name(&views, &wanted)), Some(wanted.report.id));
    }

    #[test]
    fn full_id_comes_before_name_and_name_before_prefix() {
        let ids = [1, 2, 3].map(u128::to_be_bytes);
        let found = |text: &str, named| find("item", text, ids.iter(), |id| *id, named);
        let first = ObjectId(ids[0]).to_string();

        assert_eq!(found(&first, Some(&ids[2])).unwrap(), &ids[0]);
        assert_eq!(found("000", Some(&ids[2])).unwrap(), &ids[2]);
        assert!(found("000", None).unwrap_err().to_string().contains("3 matches"));
        assert_matches!(found("", None), Err(ApiError::NotFound(_)));
    }
}
