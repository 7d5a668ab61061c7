//! Handles `/shoal/doctor/firewall`, which makes nodes add their missing rules to ufw or firewalld.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use futures::StreamExt;
use serde::de::DeserializeOwned;
use shoal_api::firewall::{FirewallChange, FirewallFix, FirewallPorts};
use shoal_engine::monitoring::queries::Query;
use shoal_operations::monitoring::MonitoringAccess;

use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::lookup;

/// `GET /shoal/doctor/firewall?node=NAME`
pub(crate) async fn ports(
    State(node): State<MonitoringAccess>,
    params: Params,
) -> Result<Json<BTreeMap<String, FirewallPorts>>, ApiError> {
    let failed = |error| FirewallPorts { error: Some(error), ..FirewallPorts::default() };
    ask(&node, &params, Query::FirewallPorts, failed).await.map(Json)
}

/// `POST /shoal/doctor/firewall?node=NAME`
pub(crate) async fn fix(
    State(node): State<MonitoringAccess>,
    params: Params,
    Parsed(change): Parsed<FirewallChange>,
) -> Result<Json<BTreeMap<String, FirewallFix>>, ApiError> {
    let failed = |error| FirewallFix { error: Some(error), ..FirewallFix::default() };
    ask(&node, &params, Query::ChangeFirewall(change), failed).await.map(Json)
}

/// Asks all nodes, or with `node=NAME` one node. A worker asks only itself.
async fn ask<T: DeserializeOwned>(
    node: &MonitoringAccess,
    params: &Params,
    query: Query,
    failed: impl Fn(String) -> T,
) -> Result<BTreeMap<String, T>, ApiError> {
    let views = node.cluster.views();
    let own = node.cluster.about.id;
    let only = match params.text("node") {
        Some(name) => Some(lookup::node(&views, own, name)?.id),
        None if node.cluster.check_manager().is_ok() => None,
        None => Some(own),
    };

    let mut queries = BTreeMap::new();
    for member in views.listed() {
        if only.is_none_or(|only| only == member.id) && !views.removed.contains_key(&member.id) {
            queries.insert(member.id, query.clone());
        }
    }
    let responses: Vec<_> = super::member_sources(node)?.queries.ask_each::<T>(queries).collect().await;

    let mut by_name = BTreeMap::new();
    for (id, response) in responses {
        by_name.insert(lookup::node_name(&views, &id), response.unwrap_or_else(|reason| failed(reason.to_string())));
    }
    Ok(by_name)
}
