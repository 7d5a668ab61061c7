//! `GET /shoal/doctor`: what each node finds when it tries its tunnels. A worker answers for itself alone.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use shoal_cluster::membership::member::Member;

use crate::api::NodeHandle;
use crate::api::swarm::conditions;
use crate::diagnostics::doctor::NO_TUNNEL;

/// Nodes of an older format do not know the request.
const FORMAT_MIN: u16 = 4;

/// Returns the findings by the names of nodes.
pub(crate) async fn examine(State(node): State<NodeHandle>) -> Json<BTreeMap<String, Vec<String>>> {
    let (views, is_manager) = (node.views(), node.check_manager().is_ok());
    let is_asked =
        |member: &&Member| member.id == node.about.id || is_manager && !views.removed.contains_key(&member.id);
    let asked: Vec<_> = views.members.iter().filter(is_asked).map(|member| findings(&node, member)).collect();
    Json(futures::future::join_all(asked).await.into_iter().collect())
}

async fn findings(node: &NodeHandle, Member { id, meta, state, .. }: &Member) -> (String, Vec<String>) {
    let found = if !state.is_up() {
        Err(format!("it is down, or TCP does not get to {}", meta.gossip))
    } else if meta.wire_version < FORMAT_MIN {
        Err("its release has no doctor: upgrade it".to_owned())
    } else {
        (node.task_router)(*id).examine().await.map_err(|error| error.to_string())
    };
    let mut found = found.unwrap_or_else(|why| vec![format!("not examined: {why}")]);
    // What it has just said of its tunnels is newer than what it reported.
    let reported: Vec<String> = conditions::of(&node.views(), id).filter(|text| !found.contains(text)).collect();
    found.extend(reported.into_iter().filter(|text| !text.starts_with(NO_TUNNEL)));
    (meta.name.to_string(), found)
}
