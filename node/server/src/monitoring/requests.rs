//! Handles `GET /shoal/requests`, which merges the logs of the HTTPS proxies of all nodes.

use std::collections::BTreeMap;
use std::fmt;

use axum::Json;
use axum::extract::State;
use futures::StreamExt;
use shoal_api::lists::ENTRIES_MAX;
use shoal_api::requests::{Counts, RequestEntries};
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_cluster::NodeId;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::membership::member::Role;
use shoal_engine::monitoring::queries::Query;
use shoal_engine::monitoring::requests::{Filter, Found, Gap};
use shoal_operations::access::Permissions;
use shoal_operations::monitoring::MonitoringAccess;
use shoal_proxy::log::Position;

use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::lookup;

const ENTRIES_DEFAULT: u64 = 100;
const NODE_ID_CHARS: usize = 12;

/// Records how far a client has read each node's log.
struct Cursor {
    /// The time of the first request, which applies to the nodes that have not responded yet.
    started_ms: u64,
    positions: BTreeMap<String, Position>,
}

/// `GET /shoal/requests?service=NAME&tail=N&since=TIME&until=TIME&node=NAME&text=TEXT&after=CURSOR`, with the flags
/// `errors`, `slow` and `counts`
pub(crate) async fn list(
    State(node): State<MonitoringAccess>,
    params: Params,
) -> Result<Json<RequestEntries>, ApiError> {
    let queries = &super::member_sources(&node)?.queries;
    if node.cluster.role() != Role::Manager {
        return Err(ApiError::NotManager("only a manager can read the logs of the HTTPS proxies".to_owned()));
    }

    let views = node.cluster.views();
    let service = params.text("service").map(|name| lookup::service(&views, name)).transpose()?;
    Permissions::current().check_logs(&views, service.map(|service| &service.id))?;
    let only_node = params.text("node").map(|name| lookup::node(&views, queries.own, name)).transpose()?;
    let filter = filter(&params, service.map(|service| &service.spec))?;
    let after = params.text("after").map(|text| Cursor::parse(text).ok_or_else(invalid_cursor)).transpose()?;

    let mut selected = views.services.iter().filter(|other| service.is_none_or(|service| service.id == other.id));
    let has_access_log = selected.any(|service| service.spec.https_options().logs_access);
    let mut all = RequestEntries { has_access_log, ..RequestEntries::default() };

    let mut asked = BTreeMap::new();
    for member in views.listed().filter(|member| only_node.is_none_or(|only| only.id == member.id)) {
        let filter = after.as_ref().map_or_else(|| filter.clone(), |after| after.resume(&member.id, &filter));
        asked.insert(member.id, Query::Requests(filter));
    }

    let mut cursor = after.unwrap_or_else(|| Cursor { started_ms: now_ms(), positions: BTreeMap::new() });
    let mut responses = std::pin::pin!(queries.ask_each::<Found>(asked));
    while let Some((id, response)) = responses.next().await {
        let name = lookup::node_name(&views, &id);
        match response {
            Ok(found) => {
                cursor.positions.insert(short_id(&id), found.end);
                merge(&mut all, found, &name, &filter);
            }
            Err(reason) => drop(all.tail.unanswered.insert(name, reason.to_string())),
        }
    }

    all.cursor = cursor.to_string();
    Ok(Json(all))
}

fn filter(params: &Params, service: Option<&ServiceSpec>) -> Result<Filter, ApiError> {
    Ok(Filter {
        limit: params.bound("tail")?.unwrap_or(ENTRIES_DEFAULT).min(ENTRIES_MAX as u64) as usize,
        only_errors: params.flag("errors"),
        only_slow: params.flag("slow"),
        with_counts: params.flag("counts"),
        service: service.map(|spec| spec.name.to_string()),
        text: params.text("text").map(str::to_owned),
        since_ms: params.time("since")?.map(|time| time.as_millis() as u64),
        until_ms: params.time("until")?.map(|time| time.as_millis() as u64),
        after: None,
    })
}

/// Adds the response of one node.
fn merge(all: &mut RequestEntries, mut found: Found, node: &str, filter: &Filter) {
    if let Some(failure) = found.failure {
        all.tail.unanswered.insert(node.to_owned(), format!("its proxy cannot write the log: {failure}"));
    }
    if let Some(gap) = found.gap {
        all.incomplete.insert(node.to_owned(), explain(gap));
    }

    // Release 0.5.0 ignores the flags for slow requests and for counts.
    if filter.only_slow && found.entries.iter().any(|entry| !entry.is_slow) {
        found.entries.clear();
        found.has_more = false;
    }
    if filter.with_counts && found.counts.is_none() {
        let counts = found.counts.insert(Counts::default());
        for entry in &mut found.entries {
            entry.is_failure = filter.only_errors;
            counts.count(entry);
        }
        let reason = "it needs an upgrade to log slow requests, and to count and search more than its newest entries";
        all.incomplete.insert(node.to_owned(), reason.to_owned());
    }

    for entry in &mut found.entries {
        node.clone_into(&mut entry.node);
    }
    all.tail.has_more |= found.has_more;
    all.add(found.entries, found.counts, filter.limit);
}

fn explain(gap: Gap) -> String {
    match gap {
        Gap::Lost(ms) => format!("its proxy dropped some before {}, because the disk was full or slow", rfc3339(ms)),
        Gap::Overwritten(ms) => format!("its log is full, and starts at {}", rfc3339(ms)),
        Gap::Uncounted(ms) => format!("it had no time to count those before {}", rfc3339(ms)),
    }
}

fn short_id(node: &NodeId) -> String {
    node.to_string().chars().take(NODE_ID_CHARS).collect()
}

fn invalid_cursor() -> ApiError {
    ApiError::BadRequest("the parameter after must be the cursor of an earlier response".to_owned())
}

impl Cursor {
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.');
        let mut cursor = Self { started_ms: parts.next()?.parse().ok()?, positions: BTreeMap::new() };
        for part in parts {
            let (node, position) = part.rsplit_once('-')?;
            cursor.positions.insert(node.to_owned(), Position(position.parse().ok()?));
        }
        Some(cursor)
    }

    fn resume(&self, node: &NodeId, filter: &Filter) -> Filter {
        match self.positions.get(&short_id(node)) {
            Some(position) => Filter { after: Some(*position), ..filter.clone() },
            // Counts must include all that a node has logged, even if it responds late.
            None if filter.with_counts => filter.clone(),
            None => Filter { since_ms: filter.since_ms.max(Some(self.started_ms)), ..filter.clone() },
        }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.started_ms)?;
        for (node, Position(position)) in &self.positions {
            write!(formatter, ".{node}-{position}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_the_previous_release_are_counted_with_a_warning() {
        let response = r#"{"entries":[{"path":"/pay","status":200}],"has_more":true,"end":4,"failure":null}"#;
        for (only_slow, expected) in [(false, 1), (true, 0)] {
            let filter = Filter { limit: 5, only_errors: true, only_slow, with_counts: true, ..Filter::default() };
            let mut all = RequestEntries::default();
            merge(&mut all, serde_json::from_str(response).unwrap(), "old", &filter);

            assert!(all.incomplete["old"].contains("upgrade"));
            assert_eq!((all.tail.entries.len() as u64, all.counts.unwrap().total.errors), (expected, expected));
        }
    }
}
