//! Handles `/shoal/services/{id}/history`.

use axum::Json;
use axum::extract::State;
use shoal_api::services::ServiceVersion;
use shoal_api::timestamp::rfc3339;
use shoal_cluster::NodeId;
use shoal_cluster::intent::model::history::Ended;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::names::image_text;
use shoal_operations::describe::rollouts::status;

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
        spec: params.flag("specs").then(|| answer(&cluster, &show(spec)).ok()).flatten().map(|Json(spec)| spec),
    };

    let current = past(service.version, service.updated_ms, &service.author, &service.spec, state);
    let earlier = service.history.iter().map(|kept| {
        let ended = match kept.ended {
            Ended::Completed => "completed",
            Ended::Replaced => "replaced",
            Ended::Paused => "paused",
            Ended::RolledBack => "rolled back",
        };
        past(kept.version, kept.written_ms, &kept.author, &kept.spec, ended.to_owned())
    });

    Ok(Json(std::iter::once(current).chain(earlier).collect()))
}
