//! Validates schedules, and handles `/shoal/services/{id}/run`.

use axum::Json;
use axum::extract::State;
use shoal_api::schedules::RunStarted;
use shoal_cluster::Command;
use shoal_cluster::intent::model::schedule::Schedule;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::jobs;

use crate::http::error::ApiError;
use crate::http::params::Segment;
use crate::lookup;

/// `POST /shoal/services/{id or name}/run`
pub(crate) async fn run(
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
) -> Result<Json<RunStarted>, ApiError> {
    let service = lookup::service(&cluster.views(), &id)?.id;
    let applied = cluster.apply(Command::RunJob(service)).await?;

    let views = cluster.views();
    let job = lookup::service(&views, &service.to_string())?;
    let iteration = jobs::iteration(job, job.revision).index.unwrap_or_default();
    Ok(Json(RunStarted { iteration, stored: applied.into() }))
}

/// Rejects an invalid schedule. The core does the same, but only after the image has been resolved at its registry.
pub(crate) fn check(current: Option<&ServiceSpec>, spec: &ServiceSpec) -> Result<(), ApiError> {
    Schedule::check(current, spec).map(drop).map_err(|error| ApiError::BadRequest(error.to_string()))
}
