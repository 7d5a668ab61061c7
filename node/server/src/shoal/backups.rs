//! Handles `/shoal/backups`: targets, schedules, stored backups and restores.

use std::convert::Infallible;

use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use shoal_api::backups::{
    AddSchedule, AddTarget, BackupList, Changed, Choose, Restore, Retention, Selection, ShownSnapshot,
};
use shoal_api::status::Stored;
use shoal_api::timestamp::now_ms;
use shoal_cluster::Command;
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::io::BackupCommand;
use shoal_engine::driver::commands::ApplyError;
use shoal_operations::backups::summary as backups;
use shoal_operations::backups::{BackupAccess, choose, inspect, restore, setup, verify};
use shoal_operations::cluster::ClusterAccess;

use crate::http::audit::RecordedStatus;
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};
use crate::lookup;

/// `GET /shoal/backups`
pub(crate) async fn list(State(cluster): State<ClusterAccess>) -> Result<Json<BackupList>, ApiError> {
    cluster.check_manager()?;
    Ok(Json(backups::list(&cluster.views(), now_ms())))
}

/// `POST /shoal/backups/targets`
pub(crate) async fn add_target(
    State(node): State<BackupAccess>,
    Parsed(request): Parsed<AddTarget>,
) -> Result<Json<Changed>, ApiError> {
    setup::add_target(&node, request).await.map(Json).map_err(refused)
}

/// `DELETE /shoal/backups/targets/{name}?force=1`
pub(crate) async fn remove_target(
    State(cluster): State<ClusterAccess>,
    Segment(name): Segment,
    params: Params,
) -> Result<Json<Stored>, ApiError> {
    cluster.check_manager()?;
    let name = ObjectName::new(&name).map_err(|_| ApiError::BadRequest("invalid name of a backup target".into()))?;
    if !params.flag("force") && cluster.views().backups.schedules.iter().any(|schedule| schedule.spec.target == name) {
        return Err(ApiError::Conflict(format!("backup target {name} has schedules: use --force to remove them too")));
    }
    Ok(Json(cluster.apply(Command::Backup(BackupCommand::RemoveTarget(name))).await?.into()))
}

/// `POST /shoal/backups/schedules?volume=NAME&target=NAME`
pub(crate) async fn add_schedule(
    State(node): State<BackupAccess>,
    params: Params,
    Parsed(request): Parsed<AddSchedule>,
) -> Result<Json<Changed>, ApiError> {
    let request = AddSchedule { selection: selection(&params)?, ..request };
    setup::add_schedule(&node, request).await.map(Json).map_err(refused)
}

/// `DELETE /shoal/backups/schedules?volume=NAME&target=NAME`
pub(crate) async fn remove_schedules(
    State(cluster): State<ClusterAccess>,
    params: Params,
) -> Result<Json<Changed>, ApiError> {
    let removed = setup::remove_schedules(&cluster, &selection(&params)?).await;
    removed.map(Json).map_err(refused)
}

/// `POST /shoal/backups/run?volume=NAME&target=NAME`: requests backups, and does not wait for them.
pub(crate) async fn run(State(cluster): State<ClusterAccess>, params: Params) -> Result<impl IntoResponse, ApiError> {
    let changed = setup::request_runs(&cluster, &selection(&params)?).await.map_err(refused)?;
    Ok((Extension(RecordedStatus(StatusCode::ACCEPTED)), Json(changed)))
}

/// `GET /shoal/backups/snapshots?volume=NAME&target=NAME`, optionally with a retention such as `&last=3&daily=7`
pub(crate) async fn snapshots(
    State(node): State<BackupAccess>,
    params: Params,
) -> Result<Json<Vec<ShownSnapshot>>, ApiError> {
    let count = |period| match params.text(period) {
        Some(_) => params.number(period).map(|count| u32::try_from(count).unwrap_or(u32::MAX)),
        None => Ok(0),
    };
    let keep = Retention {
        last: count("last")?,
        hourly: count("hourly")?,
        daily: count("daily")?,
        weekly: count("weekly")?,
        monthly: count("monthly")?,
        yearly: count("yearly")?,
    };
    inspect::snapshots(&node, &selection(&params)?, keep).await.map(Json).map_err(refused)
}

/// `POST /shoal/backups/verify?volume=NAME&target=NAME`: responds when the backups have been read.
pub(crate) async fn verify(State(node): State<BackupAccess>, params: Params) -> Result<impl IntoResponse, ApiError> {
    let verified = verify::selected(&node, &selection(&params)?).await.map_err(refused)?;
    let has_failed = verified.iter().any(|target| target.error.is_some());
    Ok((has_failed.then_some(Extension(RecordedStatus(StatusCode::CONFLICT))), Json(verified)))
}

/// `POST /shoal/backups/choose?volume=NAME&target=NAME`
pub(crate) async fn choose(
    State(node): State<BackupAccess>,
    params: Params,
    Parsed(request): Parsed<Choose>,
) -> Result<Json<Choose>, ApiError> {
    let chosen = choose::branch(&node, &selection(&params)?, request.snapshot).await.map_err(refused)?;
    Ok(Json(Choose { snapshot: Some(chosen) }))
}

/// `POST /shoal/backups/restore-plan?volume=NAME&target=NAME`: like a restore, but changes nothing.
pub(crate) async fn plan_restore(
    node: State<BackupAccess>,
    params: Params,
    Parsed(request): Parsed<Restore>,
) -> Result<impl IntoResponse, ApiError> {
    restore(node, params, Parsed(Restore { is_dry_run: true, ..request })).await
}

/// `POST /shoal/backups/restore?volume=NAME&target=NAME`: reports its progress as JSON lines.
pub(crate) async fn restore(
    State(node): State<BackupAccess>,
    params: Params,
    Parsed(request): Parsed<Restore>,
) -> Result<impl IntoResponse, ApiError> {
    let request = Restore { selection: selection(&params)?, ..request };
    let at = match &request.node {
        Some(name) => Some(lookup::node(&node.cluster().views(), node.cluster().about.id, name)?.id),
        None => None,
    };

    let events = restore::start(node, request, at).await.map_err(refused)?;
    let lines = futures::stream::unfold(events, async |mut events| {
        let line = serde_json::to_string(&events.recv().await?).ok()? + "\n";
        Some((Ok::<_, Infallible>(line), events))
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines)))
}

/// The cluster's state needs `cluster=1`, so that an empty volume name in a script cannot select it.
fn selection(params: &Params) -> Result<Selection, ApiError> {
    let volume = params.text("volume").map(str::to_owned);
    if volume.is_some() == params.flag("cluster") {
        return Err(ApiError::BadRequest("specify either a volume or the cluster".to_owned()));
    }
    Ok(Selection { volume, target: params.text("target").map(str::to_owned) })
}

fn refused(error: anyhow::Error) -> ApiError {
    if error.is::<inspect::NoRepository>() {
        return ApiError::NoRepository(format!("{error:#}"));
    }
    error.downcast::<ApplyError>().map_or_else(|other| ApiError::Conflict(format!("{other:#}")), ApiError::Apply)
}
