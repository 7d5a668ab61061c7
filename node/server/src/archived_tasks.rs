//! Asks the nodes for ended tasks that the views no longer list. A worker asks only itself.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::HeaderValue;
use axum::response::Response;
use futures::{Stream, StreamExt, stream};
use shoal_api::status::WARNING_HEADER;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, TaskId};
use shoal_engine::log_archive::{ArchivedTask, Selection};
use shoal_engine::monitoring::queries::Query;
use shoal_engine::tasks::check_access;
use shoal_operations::monitoring::MonitoringAccess;

use crate::http::error::ApiError;
use crate::lookup;

/// The maximum number of tasks that one request collects.
const TASKS_MAX: usize = 100_000;
/// The maximum number of nodes that a warning names.
const NAMED_MAX: usize = 5;

/// An archived task, with the parts of its record that a view does not have.
#[derive(Clone, Debug)]
pub(crate) struct Archived {
    pub(crate) view: TaskView,
    pub(crate) service_name: String,
    pub(crate) image: String,
    pub(crate) tty: bool,
}

impl Archived {
    fn new(node: NodeId, task: &ArchivedTask) -> Self {
        Self {
            view: task.view(node),
            service_name: shoal_api::escape::line(&task.service_name),
            image: shoal_api::escape::line(&task.image),
            tty: task.tty,
        }
    }
}

/// The tasks of all nodes that have responded.
#[derive(Debug, Default)]
pub(crate) struct Collected {
    pub(crate) tasks: Vec<Archived>,
    pub(crate) gaps: Gaps,
}

/// The names of the nodes whose archived tasks are missing.
#[derive(Debug, Default)]
pub(crate) struct Gaps(BTreeSet<String>);

impl Gaps {
    /// Adds a warning to a response if it is incomplete.
    pub(crate) fn report(&self, mut response: Response) -> Response {
        if self.0.is_empty() {
            return response;
        }

        let names: Vec<&str> = self.0.iter().take(NAMED_MAX).map(String::as_str).collect();
        let more = if self.0.len() > NAMED_MAX { " and other nodes" } else { "" };
        let warning = format!(
            "earlier tasks on {}{more} are not included: run `shoal node ls` to check the nodes",
            names.join(", ")
        );
        if let Ok(value) = HeaderValue::try_from(warning) {
            response.headers_mut().insert(WARNING_HEADER, value);
        }
        response
    }
}

/// Yields the tasks of each node, or `None` if the node did not respond.
fn ask(node: &MonitoringAccess, selection: Selection) -> impl Stream<Item = (NodeId, Option<Vec<ArchivedTask>>)> {
    let views = node.cluster.views();
    let own = node.cluster.about.id;

    let mut queries = BTreeMap::new();
    for member in views.listed() {
        if !views.removed.contains_key(&member.id) && check_access(&views, &own, &member.id).is_ok() {
            queries.insert(member.id, Query::Archive(selection.clone()));
        }
    }

    let responses = match &node.monitoring.member {
        Some(member) => member.queries.ask_each(queries).boxed(),
        None => stream::empty().boxed(),
    };
    responses.map(|(id, response)| (id, response.ok()))
}

/// Collects the selected tasks. The views may still list some of them.
pub(crate) async fn collect(node: &MonitoringAccess, selection: Selection) -> Collected {
    let mut collected = Collected::default();
    let mut seen: BTreeSet<TaskId> = BTreeSet::new();
    let mut responses = std::pin::pin!(ask(node, selection));
    while let Some((id, response)) = responses.next().await {
        match response {
            Some(tasks) if collected.tasks.len() < TASKS_MAX => {
                for task in tasks {
                    if task.outcome.state.is_final() && seen.insert(task.id) {
                        collected.tasks.push(Archived::new(id, &task));
                    }
                }
            }
            Some(_) | None => {
                collected.gaps.0.insert(lookup::node_name(&node.cluster.views(), &id));
            }
        }
    }
    collected
}

/// Finds a task by its ID or a unique prefix. With a full ID, this does not wait for the remaining nodes.
pub(crate) async fn find(node: &MonitoringAccess, text: &str) -> Result<Archived, ApiError> {
    let selection = Selection { id_prefix: Some(text.to_owned()), ..Selection::default() };
    let mut found = Vec::new();
    let mut responses = std::pin::pin!(ask(node, selection));
    while let Some((id, response)) = responses.next().await {
        for task in response.iter().flatten().filter(|task| task.outcome.state.is_final()) {
            if task.id.to_string() == text {
                return Ok(Archived::new(id, task));
            }
            if found.len() < TASKS_MAX {
                found.push(Archived::new(id, task));
            }
        }
    }
    lookup::find("task", text, found.iter(), |task| task.view.report.id.0, None).cloned()
}
