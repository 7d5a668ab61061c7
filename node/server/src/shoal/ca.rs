//! Handles `/shoal/ca`, which shows and rotates the cluster's root certificate.

use axum::Json;
use axum::extract::State;
use data_encoding::HEXLOWER;
use shoal_api::ca::{Ca, Holder, Rotation};
use shoal_api::status::Stored;
use shoal_cluster::TrustCommand;
use shoal_cluster::membership::member::Member;
use shoal_mesh::identity::root::{NewRoot, subject_of};
use shoal_mesh::identity::{authority, fingerprint};
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::ca::until_ms;

use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::swarm::trust::{members, new_root};

pub(crate) async fn show(State(cluster): State<ClusterAccess>) -> Json<Ca> {
    let views = cluster.views();
    let root = cluster.root_certificate(&views);
    let trust = &views.trust;

    let holder = |member: &Member| Holder {
        name: member.meta.name.to_string(),
        up: member.state.is_up(),
        present: trust.shows_root(&member.id),
        until_ms: trust.certificate(&member.id).map(|own| own.until_ms),
    };

    let mut nodes: Vec<Holder> = members(&views).map(holder).collect();
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    Json(Ca {
        subject: subject_of(root).unwrap_or_default().0,
        fingerprint: HEXLOWER.encode(&fingerprint(&root.into())),
        until_ms: until_ms(root),
        pem: authority::pem(&root.into()),
        earlier: trust.root().map_or(0, |root| root.earlier.len()),
        lifetime_ms: trust.lifetime_ms(),
        autolock: trust.unlock().is_some(),
        nodes,
    })
}

pub(crate) async fn rotate(
    State(cluster): State<ClusterAccess>,
    Parsed(Rotation { certificate, key, distrust }): Parsed<Rotation>,
) -> Result<Json<Stored>, ApiError> {
    cluster.check_manager()?;
    let root = new_root(&cluster, certificate.as_deref(), key.as_deref())?;
    if distrust && root.certificate() == cluster.root_certificate(&cluster.views()) {
        let message = "cannot distrust the old root: the given certificate is the current root";
        return Err(ApiError::BadRequest(message.to_owned()));
    }
    Ok(Json(cluster.trust(root.rotation(distrust)).await?.into()))
}

/// `POST /shoal/ca/request`: returns a certificate signing request in PEM format.
pub async fn request(State(cluster): State<ClusterAccess>) -> Result<Json<String>, ApiError> {
    let (request, key) = NewRoot::request().map_err(|error| ApiError::internal(&error))?;
    cluster.trust(TrustCommand::KeepRequest(key)).await?;
    Ok(Json(request))
}
