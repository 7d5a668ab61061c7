//! Handles `GET /shoal/doctor`, which asks every node to test its tunnels. A worker tests only itself.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use shoal_cluster::membership::member::Member;
use shoal_engine::diagnostics::doctor::NO_TUNNEL;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::conditions;

/// Returns the findings, keyed by node name.
pub async fn examine(State(cluster): State<ClusterAccess>) -> Json<BTreeMap<String, Vec<String>>> {
    let views = cluster.views();
    let is_manager = cluster.check_manager().is_ok();
    let is_asked =
        |member: &&Member| member.id == cluster.about.id || is_manager && !views.removed.contains_key(&member.id);
    let asked: Vec<_> = views.members.iter().filter(is_asked).map(|member| findings(&cluster, member)).collect();
    Json(futures::future::join_all(asked).await.into_iter().collect())
}

async fn findings(cluster: &ClusterAccess, member: &Member) -> (String, Vec<String>) {
    let Member { id, meta, state, .. } = member;
    let found = if state.is_up() {
        (cluster.task_router)(*id).examine().await.map_err(|error| error.to_string())
    } else {
        Err(format!("the node is down, or {} is unreachable over TCP", meta.gossip))
    };

    let mut found = found.unwrap_or_else(|why| vec![format!("not examined: {why}")]);
    // Add the node's reported conditions, except for tunnel conditions, which the test above supersedes.
    let reported: Vec<String> = conditions::of(&cluster.views(), id).filter(|text| !found.contains(text)).collect();
    found.extend(reported.into_iter().filter(|text| !text.starts_with(NO_TUNNEL)));
    (meta.name.to_string(), found)
}
