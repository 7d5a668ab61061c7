//! Handles `/shoal/ca`, which shows and rotates the cluster's root certificate.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bollard::models::TlsInfo;
use shoal_api::ca::{Ca, Holder, Rotation};
use shoal_api::status::Stored;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_cluster::membership::member::Member;
use shoal_cluster::rules::Rules;
use shoal_cluster::{NodeId, TrustCommand, Views};
use shoal_mesh::identity::root::{NewRoot, RootError, subject_of};
use shoal_mesh::identity::{authority, fingerprint};

use super::status;
use crate::NodeHandle;
use crate::http::body::Parsed;
use crate::http::error::ApiError;

/// Minimum validity period of node certificates.
const LIFETIME_MIN: Duration = Duration::from_secs(10);
/// Operators get a warning when the root certificate expires within this period.
const EXPIRY_WARNING_MS: u64 = 30 * 86_400_000;

pub(crate) async fn show(State(node): State<NodeHandle>) -> Json<Ca> {
    let views = node.views();
    let root = root(&node, &views);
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
        fingerprint: status::hex(&fingerprint(&root.into())),
        until_ms: until_ms(root),
        pem: authority::pem(&root.into()),
        earlier: trust.root().map_or(0, |root| root.earlier.len()),
        lifetime_ms: trust.lifetime_ms(),
        autolock: trust.unlock().is_some(),
        nodes,
    })
}

pub(crate) async fn rotate(
    State(node): State<NodeHandle>,
    Parsed(Rotation { certificate, key, distrust }): Parsed<Rotation>,
) -> Result<Json<Stored>, ApiError> {
    node.check_manager()?;
    let root = new_root(&node, certificate.as_deref(), key.as_deref())?;
    if distrust && root.certificate() == self::root(&node, &node.views()) {
        let message = "cannot distrust the old root: the given certificate is the current root";
        return Err(ApiError::BadRequest(message.to_owned()));
    }
    Ok(Json(node.trust(root.rotation(distrust)).await?.into()))
}

/// `POST /shoal/ca/request`: returns a certificate signing request in PEM format.
pub async fn request(State(node): State<NodeHandle>) -> Result<Json<String>, ApiError> {
    let (request, key) = NewRoot::request().map_err(|error| ApiError::internal(&error))?;
    node.trust(TrustCommand::KeepRequest(key)).await?;
    Ok(Json(request))
}

/// Builds a root from the operator's certificate and key, or generates a root if both are absent.
pub(crate) fn new_root(node: &NodeHandle, certificate: Option<&str>, key: Option<&str>) -> Result<NewRoot, ApiError> {
    let views = node.views();
    let requested = || node.unwrap(&views, views.trust.request()?);
    let root = match (certificate, key) {
        (None, None) => return NewRoot::generate().map_err(|error| ApiError::internal(&error)),
        (None, Some(_)) => Err(RootError::NoCertificate),
        (Some(pem), None) => requested().ok_or(RootError::OtherKey).and_then(|key| NewRoot::read(pem, key)),
        (Some(pem), Some(key)) => NewRoot::read_key(key).and_then(|key| NewRoot::read(pem, key)),
    };

    let root = root.map_err(|error| ApiError::BadRequest(error.to_string()))?;
    if !node.is_waiting() && views.upgrade.rules() < Rules::V15 && !root.has_plain_subject() {
        return Err(ApiError::Unavailable(
            "older managers cannot issue certificates under the subject of this CA, so it needs format 15: upgrade \
             all nodes, and check the format with `shoal upgrade`"
                .to_owned(),
        ));
    }
    Ok(root)
}

/// Returns the command that sets the validity period of node certificates, or an error if the period is too short.
pub fn lifetime(valid: Duration) -> Result<TrustCommand, String> {
    if valid < LIFETIME_MIN {
        let seconds = LIFETIME_MIN.as_secs();
        return Err(format!("certificates must be valid for at least {seconds} s; the default is 2160h"));
    }
    Ok(TrustCommand::Lifetime(valid.as_millis() as u64))
}

/// Returns the current root certificate.
pub fn root<'a>(node: &'a NodeHandle, views: &'a Views) -> &'a [u8] {
    views.trust.root().map_or(&node.about.first_root, |root| &root.certificate)
}

/// Returns `true` if any node does not yet use a certificate signed by the current root.
pub(crate) fn is_rotating(views: &Views) -> bool {
    members(views).any(|member| !views.trust.shows_root(&member.id))
}

/// Returns the current root in Docker's format.
pub(crate) fn tls_info(node: &NodeHandle, views: &Views) -> TlsInfo {
    let root = root(node, views);
    let (_, subject, key) = subject_of(root).unwrap_or_default();
    TlsInfo {
        trust_root: Some(authority::pem(&root.into())),
        cert_issuer_subject: Some(BASE64_STANDARD.encode(subject)),
        cert_issuer_public_key: Some(BASE64_STANDARD.encode(key)),
    }
}

/// Returns the current root's `TlsInfo` if the node uses a certificate signed by that root.
pub(crate) fn tls_info_of(current: &TlsInfo, views: &Views, node: &NodeId) -> Option<TlsInfo> {
    views.trust.shows_root(node).then(|| current.clone())
}

/// Returns a warning if the root certificate expires soon.
pub(crate) fn warning(views: &Views) -> Option<String> {
    let until = rfc3339(root_expires_soon(views, now_ms())?);
    Some(format!("the root certificate expires at {until}: run `shoal ca rotate` to replace it"))
}

/// Returns the expiry time of the root certificate if that time is near.
pub(crate) fn root_expires_soon(views: &Views, now_ms: u64) -> Option<u64> {
    Some(until_ms(&views.trust.root()?.certificate)).filter(|until| *until < now_ms.saturating_add(EXPIRY_WARNING_MS))
}

fn members(views: &Views) -> impl Iterator<Item = &Member> {
    views.members.iter().filter(|member| !views.removed.contains_key(&member.id))
}

/// Returns the expiry time of a certificate in DER format.
pub(crate) fn until_ms(certificate: &[u8]) -> u64 {
    authority::validity(&certificate.into()).and_then(|(_, until)| u64::try_from(until).ok()).unwrap_or(0) * 1_000
}
