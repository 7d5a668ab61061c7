//! Handles `/shoal/services/{id}/history`.

use axum::Json;
use axum::extract::State;
use shoal_api::services::ServiceVersion;
use shoal_api::timestamp::rfc3339;
use shoal_cluster::intent::model::history::Ended;
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::{NodeId, Views};
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::names::image_text;
use shoal_operations::describe::rollouts::status;

use super::changes;
use super::spec::{answer, show};
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};
use crate::lookup;

/// `GET /shoal/services/{id or name}/history?specs=1`: lists the versions, starting with the current version.
pub(crate) async fn history(
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<Json<Vec<ServiceVersion>>, ApiError> {
    let views = cluster.views();
    let service = lookup::service(&views, &id)?;
    let author = |id: &NodeId| views.member(id).map_or_else(|| id.to_string(), |member| member.meta.name.to_string());
    let state = status(&views, service).and_then(|status| status.state);
    let state = state.map_or_else(|| "running".to_owned(), |state| state.to_string());
    let past = |version, written_ms, by: &NodeId, spec: &ServiceSpec, state: String| ServiceVersion {
        version,
        written_at: rfc3339(written_ms),
        author: author(by),
        user: service.users.get(&version).cloned(),
        image: image_text(&spec.task.image),
        replicas: (!spec.mode.is_global()).then_some(spec.replicas),
        state,
        changes: changes_in(&cluster, &views, service, version, spec),
        missing: missing_files(&views, spec),
        spec: params.flag("specs").then(|| answer(&cluster, &show(spec)).ok()).flatten().map(|Json(spec)| spec),
    };

    let written = service.failed_update().map_or(&service.spec, |failed| &failed.spec);
    let current = past(service.version, service.updated_ms, &service.author, written, state);
    let earlier = service.earlier_versions().iter().map(|kept| {
        let ended = match kept.ended {
            Ended::Completed => "completed",
            Ended::Replaced => "replaced",
            Ended::Paused => "paused",
            Ended::RolledBack => "rolled back",
        };
        past(kept.version, kept.written_ms, &kept.author, &kept.spec, ended.to_owned())
    });

    // A rollback that keeps a replaced secret has a second variant of the version to which it returns.
    let mut versions: Vec<ServiceVersion> = std::iter::once(current).chain(earlier).collect();
    versions.dedup_by_key(|version| version.version);
    Ok(Json(versions))
}

/// Compares a version with the version before it. Returns nothing if the history no longer has an earlier version.
fn changes_in(
    cluster: &ClusterAccess,
    views: &Views,
    service: &Service,
    version: u64,
    spec: &ServiceSpec,
) -> Vec<String> {
    match service.history.iter().find(|kept| kept.version < version) {
        Some(before) => changes::between(&before.spec, spec, &views.encrypted, cluster.check_manager().is_ok()),
        None if version == 1 => vec!["created".to_owned()],
        None => Vec::new(),
    }
}

fn missing_files(views: &Views, spec: &ServiceSpec) -> Vec<String> {
    let missing = spec.task.container.files.iter().filter(|file| !views.encrypted.has_mounted(&spec.task, &file.id));
    missing.map(|file| format!("{} {}", file.kind.word(), file.name)).collect()
}
