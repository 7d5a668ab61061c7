//! Handles `GET /shoal/resources` and `GET /shoal/containers`, which ask the nodes for their current usage.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use futures::StreamExt;
use shoal_api::resources::{ClusterContainers, ClusterResources, NodeContainers};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{NodeId, TaskId};
use shoal_engine::monitoring::containers::LISTED_MAX;
use shoal_engine::monitoring::queries::Query;
use shoal_operations::access::Permissions;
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
            Err(reason) => drop(resources.unanswered.insert(lookup::node_name(&views, &id), reason.to_string())),
        }
    }
    Ok(Json(resources))
}

/// `GET /shoal/containers` returns the standalone containers of all nodes, or with `node=NAME` of one node.
pub(crate) async fn containers(
    State(node): State<MonitoringAccess>,
    params: Params,
) -> Result<Json<ClusterContainers>, ApiError> {
    let views = node.cluster.views();
    let only = params.text("node").map(|name| lookup::node(&views, node.cluster.about.id, name)).transpose()?;

    let mut queries = BTreeMap::new();
    for member in views.listed().filter(|member| only.is_none_or(|only| only.id == member.id)) {
        if !views.removed.contains_key(&member.id) {
            queries.insert(member.id, Query::Containers);
        }
    }

    let responses: Vec<_> = super::member_sources(&node)?.queries.ask_each::<NodeContainers>(queries).collect().await;

    let mut found = ClusterContainers::default();
    for (id, response) in responses {
        match response {
            Ok(mut listed) => {
                listed.containers.truncate(LISTED_MAX);
                if !Permissions::current().is_admin() {
                    // The error of a failed start can quote the command.
                    for container in &mut listed.containers {
                        container.error.clear();
                    }
                }
                found.nodes.insert(id.to_string(), listed);
            }
            Err(reason) => drop(found.unanswered.insert(lookup::node_name(&views, &id), reason.to_string())),
        }
    }
    Ok(Json(found))
}
