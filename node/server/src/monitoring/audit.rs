//! Records API requests in the audit log, and handles `GET /shoal/audit`.

mod describe;

use std::sync::Arc;

use axum::Json;
use axum::body::HttpBody;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::response::Response;
use futures::StreamExt;
use shoal_api::audit::{AuditEntries, AuditEntry};
use shoal_api::lists::ENTRIES_MAX;
use shoal_api::timestamp::now_ms;
use shoal_cluster::membership::member::Role;
use shoal_engine::monitoring::audit::{AuditLog, Filter, Newest};
use shoal_engine::monitoring::queries::Query;
use shoal_operations::cluster::{ClusterAccess, as_user};
use shoal_operations::monitoring::MonitoringAccess;
use shoal_sys::readers;
use tokio::runtime::Handle;

use crate::engine::ContainerAccess;
use crate::http::audit::{Changes, Created, NamedObject, RecordedStatus};
use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::http::peer::Peer;
use crate::http::trace;
use crate::lookup;

/// The number of entries in a response, unless the request asks for another number.
const ENTRIES_DEFAULT: u64 = 100;

/// Passes a request to `handle`, and records it unless it only reads state that is not sensitive.
pub(crate) async fn record<F>(
    log: &Arc<AuditLog>,
    node: &ContainerAccess,
    caller: Option<String>,
    mut request: Request,
    handle: impl FnOnce(Request) -> F,
) -> Response
where
    F: Future<Output = Response>,
{
    let Some(described) = describe::describe(node, request.method(), request.uri()) else {
        return handle(request).await;
    };

    let time_ms = now_ms();
    let peer = request.extensions().get::<Peer>().copied();
    let user = match (caller, peer) {
        (Some(name), _) => name,
        (None, Some(peer)) => user_of(node, peer).await,
        (None, None) => "unknown".to_owned(),
    };

    let mut entry = AuditEntry { time_ms, ..new_entry(&node.cluster, &user, &described.action, &described.target) };
    let object = NamedObject::default();
    let is_change = request.method() != Method::GET;
    if is_change {
        // Write the entry before anything is changed, so that a crash cannot hide the change.
        entry = Arc::clone(log).record(entry).await;
        request.extensions_mut().insert(object.clone());
    }

    let mut recording = Recording { log, entry: Some(entry), object };
    let response = as_user(user, handle(request)).await;

    let mut entry = recording.take_entry().expect("the entry is taken only here or by the destructor");
    entry.status = Some(recorded_status(&response, is_change).as_u16());
    if let Some(Created(name)) = response.extensions().get() {
        entry.target.clone_from(name);
    }
    if let Some(Changes(changes)) = response.extensions().get() {
        entry.target.extend(changes.iter().flat_map(|change| [" ", change]));
    }
    // The task also completes if the client disconnects now.
    let _ = tokio::spawn(Arc::clone(log).record(entry)).await;
    response
}

fn recorded_status(response: &Response, is_change: bool) -> StatusCode {
    if let Some(RecordedStatus(status)) = response.extensions().get() {
        return *status;
    }
    // A pull, a build or a restore reports its progress in a stream, and can still fail.
    let is_stream = response.status() == StatusCode::OK && response.body().size_hint().exact().is_none();
    if is_change && is_stream { StatusCode::ACCEPTED } else { response.status() }
}

/// The entry of a request that is being handled. It is written without a status if the client disconnects.
struct Recording<'a> {
    log: &'a Arc<AuditLog>,
    entry: Option<AuditEntry>,
    object: NamedObject,
}

impl Recording<'_> {
    /// Returns the entry with the object that the handler has named.
    fn take_entry(&mut self) -> Option<AuditEntry> {
        let mut entry = self.entry.take()?;
        match self.object.take() {
            Some(name) if entry.target.is_empty() => entry.target = name,
            Some(program) if entry.action.ends_with("exec") => entry.target = format!("{} {program}", entry.target),
            Some(_) | None => {}
        }
        Some(entry)
    }
}

impl Drop for Recording<'_> {
    fn drop(&mut self) {
        if let Some(entry) = self.take_entry()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(Arc::clone(self.log).record(entry));
        }
    }
}

pub(super) fn new_entry(cluster: &ClusterAccess, user: &str, action: &str, target: &str) -> AuditEntry {
    AuditEntry {
        time_ms: now_ms(),
        node: cluster.about.name.to_string(),
        user: user.to_owned(),
        action: action.to_owned(),
        target: target.to_owned(),
        ..AuditEntry::default()
    }
}

/// Names the user of a client. The users of a container have no meaning on the host, so its task is named instead.
async fn user_of(node: &ContainerAccess, peer: Peer) -> String {
    let views = node.cluster.views();
    let own = node.cluster.about.id;
    let standalone = Arc::clone(&node.standalone);
    let lookup = move || {
        let Some(cgroups) = peer.container_cgroups() else { return peer.user() };
        if let Some(container) = standalone.list().iter().find(|container| cgroups.contains(&container.id)) {
            return format!("container:{}", container.record().name);
        }

        let mut local = views.tasks.iter().filter(|task| task.node == own);
        match local.find(|task| cgroups.contains(&task.report.id.to_string())) {
            Some(task) => format!("task:{}", describe::task_name(&views, task)),
            None => format!("{} in a container", peer.user()),
        }
    };
    trace::spawn_blocking(lookup).await.unwrap_or_else(|_| "unknown".to_owned())
}

/// `GET /shoal/audit?tail=N&since=TIME&until=TIME&user=NAME&node=NAME&text=TEXT`
pub(crate) async fn list(State(node): State<MonitoringAccess>, params: Params) -> Result<Json<AuditEntries>, ApiError> {
    let milliseconds = |name| Ok::<_, ApiError>(params.time(name)?.map(|time| time.as_millis() as u64));
    let tail =
        if params.text("tail") == Some("all") { u64::MAX } else { params.bound("tail")?.unwrap_or(ENTRIES_DEFAULT) };
    let limit = tail.min(ENTRIES_MAX as u64) as usize;
    let filter = Filter {
        // One more entry shows whether the list is complete.
        limit: ENTRIES_MAX.min(limit + 1),
        since_ms: milliseconds("since")?,
        until_ms: milliseconds("until")?,
        user: params.text("user").map(str::to_owned),
        node: params.text("node").map(str::to_owned),
        words: params.text("text").map(str::to_owned),
    };

    let mut found = match &node.monitoring.member {
        Some(_) if node.cluster.role() == Role::Manager && !node.cluster.is_removed() => {
            of_cluster(&node, &filter).await?
        }
        _ => of_this_node(&node, filter).await?,
    };
    found.has_more = found.entries.len() == ENTRIES_MAX;
    found.keep_last(limit);
    Ok(Json(found))
}

async fn of_cluster(node: &MonitoringAccess, filter: &Filter) -> Result<AuditEntries, ApiError> {
    let views = node.cluster.views();
    let queries = views.listed().map(|member| (member.id, Query::Audit(filter.clone()))).collect();
    let mut responses = std::pin::pin!(super::member_sources(node)?.queries.ask_each::<Vec<AuditEntry>>(queries));

    let search = filter.search();
    let mut newest = Newest::new(filter.limit);
    let mut found = AuditEntries::default();
    while let Some((id, response)) = responses.next().await {
        let name = lookup::node_name(&views, &id);
        let mut entries = match response {
            Ok(entries) => entries,
            Err(reason) => {
                found.unanswered.insert(name, reason.to_string());
                continue;
            }
        };

        // Release 0.5.0 ignores the words, and sends its newest entries.
        let was_full = entries.len() >= filter.limit;
        entries.retain(|entry| entry.matches(&search));
        if was_full && entries.len() < filter.limit {
            found.unanswered.insert(name.clone(), "it needs an upgrade to search more than its newest entries".into());
        }

        let node_id = id.to_string();
        for entry in entries {
            if views.is_manager(&id) {
                newest.add(entry);
            } else if entry.node_id == node_id {
                // A worker can only describe itself.
                newest.add(AuditEntry { node: name.clone(), ..entry });
            }
        }
    }

    found.entries = newest.into_entries();
    Ok(found)
}

async fn of_this_node(node: &MonitoringAccess, filter: Filter) -> Result<AuditEntries, ApiError> {
    let log = Arc::clone(&node.monitoring.audit);
    let own = node.cluster.about.id;
    let searched = readers::RECORDS.run(move |caller| log.search(own, &filter, caller)).await;
    let searched = searched.map_err(|error| ApiError::internal(&error))?;
    let entries = searched.map_err(|error| ApiError::internal(&error))?;

    let views = node.cluster.views();
    let others = views.listed().filter(|member| member.id != own);
    let unanswered = others.map(|member| (member.meta.name.to_string(), "run this on a manager".to_owned()));
    Ok(AuditEntries { entries, has_more: false, unanswered: unanswered.collect() })
}
