//! Records and shows the history of a stack.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use shoal_api::releases::{DeploymentResult, ServiceRelease, ShownDeployment, StackHistory};
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_cluster::intent::model::deployment::{Deployment, Undo};
use shoal_cluster::intent::model::release::{Release, ReleaseEvent, ReleasePlan, Stage};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::{Command, Views};
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::problems::is_abandoned;

use super::stack_name;
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::params::Segment;

/// `POST /shoal/stacks/{name}/deploy`: records the start of the deployment that the request's header names.
pub(crate) async fn start(
    State(cluster): State<ClusterAccess>,
    Parsed(plan): Parsed<ReleasePlan>,
) -> Result<StatusCode, ApiError> {
    cluster.apply(Command::RecordRelease(ReleaseEvent::Started(plan))).await?;
    Ok(StatusCode::ACCEPTED)
}

/// `POST /shoal/stacks/{name}/history`: records how far that deployment has come.
pub(crate) async fn record(
    State(cluster): State<ClusterAccess>,
    Parsed(event): Parsed<ReleaseEvent>,
) -> Result<StatusCode, ApiError> {
    cluster.apply(Command::RecordRelease(event)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `GET /shoal/stacks/{name}/history`
pub(crate) async fn show(
    State(cluster): State<ClusterAccess>,
    Segment(name): Segment,
) -> Result<Json<StackHistory>, ApiError> {
    let stack = stack_name(&name)?;
    let views = cluster.views();
    let releases = views.releases.of_stack(&stack);

    let mut history = StackHistory::default();
    for (index, release) in releases.iter().enumerate() {
        history.deployments.push(ShownDeployment {
            number: release.position.sequence,
            started_at: rfc3339(release.position.started_ms),
            author: release.author.clone(),
            commit: release.plan.commit.clone(),
            changes: release.plan.changes.clone(),
            result: result(&views, release, index == 0),
        });
    }

    let partly_written = releases.first().map_or_default(|last| written_by_unfinished(&views, last));
    for (undo, service) in &partly_written {
        if undo.change.spec().is_some_and(|before| before.task.image != service.spec.task.image) {
            history.new_images.insert(service.spec.name.to_string());
        }
    }

    for service in views.services.iter().filter(|service| service.spec.is_in_stack(&stack)) {
        let release = if partly_written.iter().any(|(_, written)| written.id == service.id) {
            releases.first()
        } else {
            releases.iter().find(|release| release.is_run_by(service))
        };

        if let Some(release) = release {
            let verdict = views.verdict(&service.id);
            let is_partial = verdict.is_open() || verdict.is_paused();
            let shown = ServiceRelease { number: release.position.sequence, is_partial };
            history.services.insert(service.spec.name.to_string(), shown);
        }
    }
    Ok(Json(history))
}

fn result(views: &Views, release: &Release, is_last: bool) -> DeploymentResult {
    match release.stage {
        Stage::Started if is_last && !is_abandoned(views, release, now_ms()) => DeploymentResult::InProgress,
        Stage::Started => DeploymentResult::Interrupted,
        Stage::Written => DeploymentResult::Applied,
        Stage::Succeeded => DeploymentResult::Succeeded,
        Stage::Failed => DeploymentResult::Failed,
        Stage::Undone => DeploymentResult::RolledBack,
    }
}

/// Returns the services that run a deployment which has not made all its writes, and therefore has no revisions.
fn written_by_unfinished<'a>(views: &'a Views, release: &Release) -> Vec<(&'a Undo, &'a Service)> {
    if !release.revisions.is_empty() {
        return Vec::new();
    }

    let changes = views.deployments.changes(&Deployment { stack: release.stack.clone(), id: release.position.id });
    let service_of = |undo: &Undo| views.services.named(undo.change.service()?.as_str());
    let services = changes.into_iter().filter_map(|undo| Some((undo, service_of(undo)?)));
    services.filter(|(_, service)| service.failed_update().is_none()).collect()
}
