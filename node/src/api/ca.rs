//! `/shoal/ca`: the root, its rotation, and how far that has come.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bollard::models::TlsInfo;
use serde::{Deserialize, Serialize};
use shoal_cluster::membership::member::Member;
use shoal_cluster::{NodeId, TrustCommand, Views};

use super::body::Parsed;
use super::error::ApiError;
use super::status::Stored;
use super::{NodeHandle, shoal};
use crate::identity::root::{NewRoot, RootError, subject_of};
use crate::identity::{authority, fingerprint};
use crate::timestamp::{now_ms, rfc3339};

/// How long certificates of nodes must be valid at least.
const LIFETIME_MIN: Duration = Duration::from_secs(10);
/// How long before the root's end operators are warned.
const WARNED_MS: u64 = 30 * 86_400_000;

/// `GET /shoal/ca`
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ca {
    /// The root's subject.
    pub subject: String,
    /// SHA-256 of its certificate.
    pub fingerprint: String,
    /// When it ends, in milliseconds since the Unix epoch.
    pub until_ms: u64,
    /// Its certificate.
    pub pem: String,
    /// How many roots before it are still trusted.
    pub earlier: usize,
    /// How long certificates of nodes are valid.
    pub lifetime_ms: u64,
    /// Whether the keys of managers are locked on their disks.
    pub autolock: bool,
    /// The members, in order of name.
    pub nodes: Vec<Holder>,
}

/// A member and its certificate.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Holder {
    /// Its name.
    pub name: String,
    /// Whether it is up.
    pub up: bool,
    /// Whether it has taken its certificate by the present root.
    pub present: bool,
    /// When its newest certificate ends, if intent has one.
    pub until_ms: Option<u64>,
}

/// `POST /shoal/ca`. Without a certificate a root is made; without a key it is that of the last request.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Rotation {
    /// The new root's certificate, in PEM.
    pub certificate: Option<String>,
    /// Its key, in PEM.
    pub key: Option<String>,
    /// Whether earlier roots and tokens end at once.
    pub distrust: bool,
}

pub(super) async fn show(State(node): State<NodeHandle>) -> Json<Ca> {
    let views = node.views();
    let (root, trust) = (root(&node, &views), &views.trust);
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
        fingerprint: shoal::hex(&fingerprint(&root.into())),
        until_ms: until_ms(root),
        pem: authority::pem(&root.into()),
        earlier: trust.root().map_or(0, |root| root.earlier.len()),
        lifetime_ms: trust.lifetime_ms(),
        autolock: trust.unlock().is_some(),
        nodes,
    })
}

pub(super) async fn rotate(
    State(node): State<NodeHandle>,
    Parsed(Rotation { certificate, key, distrust }): Parsed<Rotation>,
) -> Result<Json<Stored>, ApiError> {
    node.check_manager()?;
    let root = new_root(&node, certificate.as_deref(), key.as_deref())?;
    if distrust && root.certificate() == self::root(&node, &node.views()) {
        return Err(ApiError::BadRequest("that is the present root: it cannot be distrusted and go on".to_owned()));
    }
    Ok(Json(node.trust(root.rotation(distrust)).await?.into()))
}

/// `POST /shoal/ca/request`: the request in PEM.
pub(super) async fn request(State(node): State<NodeHandle>) -> Result<Json<String>, ApiError> {
    let (request, key) = NewRoot::request().map_err(|error| ApiError::internal(&error))?;
    node.trust(TrustCommand::KeepRequest(key)).await?;
    Ok(Json(request))
}

/// Returns the root that an operator asks for.
pub(super) fn new_root(node: &NodeHandle, certificate: Option<&str>, key: Option<&str>) -> Result<NewRoot, ApiError> {
    let views = node.views();
    let requested = || node.unwrap(&views, views.trust.request()?);
    let root = match (certificate, key) {
        (None, None) => return NewRoot::generate().map_err(|error| ApiError::internal(&error)),
        (None, Some(_)) => Err(RootError::NoCertificate),
        (Some(pem), None) => requested().ok_or(RootError::OtherKey).and_then(|key| NewRoot::read(pem, key)),
        (Some(pem), Some(key)) => NewRoot::read_key(key).and_then(|key| NewRoot::read(pem, key)),
    };
    root.map_err(|error| ApiError::BadRequest(error.to_string()))
}

/// Returns the command that lets certificates of nodes be valid for so long, or why they cannot.
pub fn lifetime(valid: Duration) -> Result<TrustCommand, String> {
    let too_short = || format!("certificates must be valid for {} s at least; 2160h are usual", LIFETIME_MIN.as_secs());
    (valid >= LIFETIME_MIN).then_some(TrustCommand::Lifetime(valid.as_millis() as u64)).ok_or_else(too_short)
}

/// Returns the certificate of the present root.
pub(super) fn root<'a>(node: &'a NodeHandle, views: &'a Views) -> &'a [u8] {
    views.trust.root().map_or(&node.about.first_root, |root| &root.certificate)
}

/// Returns `true` while some node has not taken its certificate by the present root.
pub(super) fn is_rotating(views: &Views) -> bool {
    members(views).any(|member| !views.trust.shows_root(&member.id))
}

/// Returns the present root in Docker's words.
pub(super) fn tls_info(node: &NodeHandle, views: &Views) -> TlsInfo {
    let root = root(node, views);
    let (_, subject, key) = subject_of(root).unwrap_or_default();
    TlsInfo {
        trust_root: Some(authority::pem(&root.into())),
        cert_issuer_subject: Some(BASE64_STANDARD.encode(subject)),
        cert_issuer_public_key: Some(BASE64_STANDARD.encode(key)),
    }
}

/// Returns that for a node which has its certificate by it.
pub(super) fn tls_info_of(present: &TlsInfo, views: &Views, node: &NodeId) -> Option<TlsInfo> {
    views.trust.shows_root(node).then(|| present.clone())
}

/// Says what to type if the root ends soon.
pub(super) fn warning(views: &Views) -> Option<String> {
    let until_ms = until_ms(&views.trust.root()?.certificate);
    (until_ms < now_ms().saturating_add(WARNED_MS))
        .then(|| format!("the root certificate ends at {}: `shoal ca rotate` replaces it", rfc3339(until_ms)))
}

fn members(views: &Views) -> impl Iterator<Item = &Member> {
    views.members.iter().filter(|member| !views.removed.contains_key(&member.id))
}

fn until_ms(certificate: &[u8]) -> u64 {
    authority::validity(&certificate.into()).and_then(|(_, until)| u64::try_from(until).ok()).unwrap_or(0) * 1_000
}
