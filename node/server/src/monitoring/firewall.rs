//! Handles `POST /shoal/doctor/firewall`, which makes nodes add their missing rules to ufw or firewalld.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use futures::StreamExt;
use shoal_api::firewall::FirewallFix;
use shoal_cluster::rules::Rules;
use shoal_engine::monitoring::queries::{Query, QueryError};
use shoal_operations::monitoring::MonitoringAccess;

use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::lookup;

const EARLIER_RELEASE: &str = "it runs an earlier release, which might open ports that your rules keep private: \
    upgrade it, or add the rules yourself";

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

    let mut responses = Vec::new();
    let mut queries = BTreeMap::new();
    for member in views.listed() {
        if only.is_some_and(|only| only != member.id) || views.removed.contains_key(&member.id) {
            continue;
        }
        if member.id != own && !respects_restrictions(member.meta.rules()) {
            responses.push((member.id, Err(QueryError::Failed(EARLIER_RELEASE.to_owned()))));
        } else {
            queries.insert(member.id, Query::FixFirewall);
        }
    }
    let answered: Vec<_> = super::member_sources(&node)?.queries.ask_each::<FirewallFix>(queries).collect().await;

    let mut fixes = BTreeMap::new();
    for (id, response) in responses.into_iter().chain(answered) {
        let fix =
            response.unwrap_or_else(|reason| FirewallFix { error: Some(reason.to_string()), ..FirewallFix::default() });
        fixes.insert(lookup::node_name(&views, &id), fix);
    }
    Ok(Json(fixes))
}

/// Release 0.3.0 answers the query, but opens all ports even if the firewall admits only selected networks.
fn respects_restrictions(rules: Rules) -> bool {
    rules >= Rules::V17
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_that_widens_rules_is_not_asked() {
        assert!(!respects_restrictions(Rules::V16));
        assert!(respects_restrictions(Rules::V17));
    }
}
