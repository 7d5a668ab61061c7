//! Handles `GET /shoal/resources`, which asks the nodes for their current resource usage.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use futures::StreamExt;
use shoal_api::resources::ClusterResources;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{NodeId, TaskId};
use shoal_engine::monitoring::queries::Query;
use shoal_operations::monitoring::MonitoringAccess;

use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::lookup;

/// `GET /shoal/resources` returns the usage of all hosts. With `service=NAME` or `node=NAME`, it returns the usage of
/// the matching tasks and of their hosts.
pub(crate) async fn list(
    State(node): State<MonitoringAccess>,
    params: Params,
) -> Result<Json<ClusterResources>, ApiError> {
    let views = node.cluster.views();
    let service = params.text("service").map(|name| lookup::service(&views, name)).transpose()?.map(|found| found.id);
    let only = params
        .text("node")
        .map(|name| lookup::node(&views, node.cluster.about.id, name))
        .transpose()?
        .map(|found| found.id);

    let mut tasks: BTreeMap<NodeId, Vec<TaskId>> = BTreeMap::new();
    if service.is_none() && only.is_none() {
        tasks.extend(views.listed().map(|member| (member.id, Vec::new())));
    } else {
        tasks.extend(only.map(|id| (id, Vec::new())));
        for task in views.tasks.iter().filter(|task| task.report.state == TaskState::Running) {
            if service.is_none_or(|id| id == task.report.service) && only.is_none_or(|id| id == task.node) {
                tasks.entry(task.node).or_default().push(task.report.id);
            }
        }
    }

    let queries = tasks.into_iter().map(|(id, tasks)| (id, Query::Resources(tasks))).collect();
    let responses: Vec<_> = super::member_sources(&node)?.queries.ask_each(queries).collect().await;

    let mut resources = ClusterResources::default();
    for (id, response) in responses {
        match response {
            Ok(usage) => drop(resources.nodes.insert(id.to_string(), usage)),
            Err(reason) => drop(resources.unanswered.insert(lookup::node_name(&views, &id), reason)),
        }
    }
    Ok(Json(resources))
}
