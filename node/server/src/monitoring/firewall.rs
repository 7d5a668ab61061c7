//! Handles `POST /shoal/doctor/firewall`, which makes nodes add their missing rules to ufw or firewalld.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use futures::StreamExt;
use shoal_api::firewall::FirewallFix;
use shoal_engine::monitoring::queries::Query;
use shoal_operations::monitoring::MonitoringAccess;

use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::lookup;

/// Changes all nodes, or with `node=NAME` one node. A worker changes only itself.
pub(crate) async fn fix(
    State(node): State<MonitoringAccess>,
    params: Params,
) -> Result<Json<BTreeMap<String, FirewallFix>>, ApiError> {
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
            queries.insert(member.id, Query::FixFirewall);
        }
    }
    let responses: Vec<_> = super::member_sources(&node)?.queries.ask_each::<FirewallFix>(queries).collect().await;

    let mut fixes = BTreeMap::new();
    for (id, response) in responses {
        let fix =
            response.unwrap_or_else(|reason| FirewallFix { error: Some(reason.to_string()), ..FirewallFix::default() });
        fixes.insert(lookup::node_name(&views, &id), fix);
    }
    Ok(Json(fixes))
}
