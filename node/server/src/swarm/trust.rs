//! Validates changes to the cluster's root certificate, and shows it in Docker's format.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bollard::models::TlsInfo;
use shoal_cluster::membership::member::Member;
use shoal_cluster::{NodeId, TrustCommand, Views};
use shoal_mesh::identity::authority;
use shoal_mesh::identity::root::{NewRoot, RootError, subject_of};
use shoal_operations::cluster::ClusterAccess;

use crate::http::error::ApiError;

/// Minimum validity period of node certificates.
const LIFETIME_MIN: Duration = Duration::from_secs(10);

/// Builds a root from the operator's certificate and key, or generates a root if both are absent.
pub(crate) fn new_root(
    cluster: &ClusterAccess,
    certificate: Option<&str>,
    key: Option<&str>,
) -> Result<NewRoot, ApiError> {
    let views = cluster.views();
    let requested = || cluster.unwrap(&views, views.trust.request()?);
    let root = match (certificate, key) {
        (None, None) => return NewRoot::generate().map_err(|error| ApiError::internal(&error)),
        (None, Some(_)) => Err(RootError::NoCertificate),
        (Some(pem), None) => requested().ok_or(RootError::OtherKey).and_then(|key| NewRoot::read(pem, key)),
        (Some(pem), Some(key)) => NewRoot::read_key(key).and_then(|key| NewRoot::read(pem, key)),
    };

    root.map_err(|error| ApiError::BadRequest(error.to_string()))
}

/// Returns the command that sets the validity period of node certificates, or an error if the period is too short.
pub fn lifetime(valid: Duration) -> Result<TrustCommand, String> {
    if valid < LIFETIME_MIN {
        let seconds = LIFETIME_MIN.as_secs();
        return Err(format!("certificates must be valid for at least {seconds} s; the default is 2160h"));
    }
    Ok(TrustCommand::Lifetime(valid.as_millis() as u64))
}

/// Returns `true` if any node does not yet use a certificate signed by the current root.
pub(crate) fn is_rotating(views: &Views) -> bool {
    members(views).any(|member| !views.trust.shows_root(&member.id))
}

/// Returns the current root in Docker's format.
pub(crate) fn tls_info(cluster: &ClusterAccess, views: &Views) -> TlsInfo {
    let root = cluster.root_certificate(views);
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

pub(crate) fn members(views: &Views) -> impl Iterator<Item = &Member> {
    views.members.iter().filter(|member| !views.removed.contains_key(&member.id))
}
