//! Handles `/shoal/acme/zones` and `/shoal/acme/root`.

use std::ops::RangeInclusive;

use axum::Json;
use axum::extract::State;
use shoal_api::certificates::{CreateRoot, DnsSpec, ShownRoot, ZoneMethodSpec, ZoneSpec};
use shoal_api::status::Stored;
use shoal_cluster::intent::model::certificates::zones::{DnsProvider, Zone, ZoneMethod};
use shoal_cluster::{CertificateCommand, Command};
use shoal_engine::https::certificates::internal;
use shoal_engine::https::certificates::provider::Provider;
use shoal_operations::cluster::ClusterAccess;

use super::read_secret;
use crate::http::body::Parsed;
use crate::http::error::{ApiError, abbreviate};
use crate::http::params::Segment;

const DOMAIN_BYTES_MAX: usize = 253;
const LABEL_BYTES: RangeInclusive<usize> = 1..=63;
const PROPAGATION_MS: RangeInclusive<u64> = 1_000..=2 * 3_600_000;
const PROPAGATION_MS_DEFAULT: u64 = 300_000;

/// `GET /shoal/acme/zones`
pub(crate) async fn list(State(cluster): State<ClusterAccess>) -> Json<Vec<ZoneSpec>> {
    Json(cluster.views().certificates.zones.iter().map(describe).collect())
}

fn describe(zone: &Zone) -> ZoneSpec {
    let method = match &zone.method {
        ZoneMethod::Dns(provider) => ZoneMethodSpec::Dns(DnsSpec {
            provider: provider.name.clone(),
            secret: provider.secret.to_string(),
            propagation_timeout_ms: Some(provider.propagation_ms),
            resolver: provider.resolver,
        }),
        ZoneMethod::InternalCa => ZoneMethodSpec::InternalCa,
    };
    ZoneSpec { name: zone.name.clone(), method }
}

/// `POST /shoal/acme/zones`: adds a zone, or replaces the zone with the same name.
pub(crate) async fn add(
    State(cluster): State<ClusterAccess>,
    Parsed(spec): Parsed<ZoneSpec>,
) -> Result<Json<Stored>, ApiError> {
    cluster.check_manager()?;
    let name = parse_domain(&spec.name)?;
    let method = match spec.method {
        ZoneMethodSpec::Dns(dns) => ZoneMethod::Dns(parse_provider(&cluster, dns).await?),
        ZoneMethodSpec::InternalCa => ZoneMethod::InternalCa,
    };
    apply(&cluster, CertificateCommand::WriteZone(Zone { name, method })).await
}

async fn parse_provider(cluster: &ClusterAccess, spec: DnsSpec) -> Result<DnsProvider, ApiError> {
    let propagation_ms = spec.propagation_timeout_ms.unwrap_or(PROPAGATION_MS_DEFAULT);
    if !PROPAGATION_MS.contains(&propagation_ms) {
        return Err(ApiError::BadRequest("the propagation timeout must be between 1s and 2h".to_owned()));
    }

    let (secret, plain) = read_secret(cluster, &spec.secret)?;
    let provider =
        Provider::parse(&spec.provider, &plain.0).map_err(|error| ApiError::BadRequest(error.to_string()))?;
    provider.check_installed().await.map_err(|error| ApiError::BadRequest(error.to_string()))?;
    Ok(DnsProvider { name: spec.provider, secret, propagation_ms, resolver: spec.resolver })
}

fn parse_domain(text: &str) -> Result<String, ApiError> {
    let name = text.trim_suffix('.');
    if name.len() > DOMAIN_BYTES_MAX || !name.split('.').all(is_label) {
        let text = abbreviate(text);
        return Err(ApiError::BadRequest(format!("invalid domain {text}: use a name such as example.com")));
    }
    Ok(name.to_ascii_lowercase())
}

/// Underscores are allowed, because `_acme-challenge.example.com` can be a zone of its own.
fn is_label(label: &str) -> bool {
    LABEL_BYTES.contains(&label.len())
        && !label.starts_with('-')
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// `DELETE /shoal/acme/zones/{name}`
pub(crate) async fn remove(
    State(cluster): State<ClusterAccess>,
    Segment(name): Segment,
) -> Result<Json<Stored>, ApiError> {
    cluster.check_manager()?;
    let name = parse_domain(&name)?;
    if cluster.views().certificates.zones.get(&name).is_none() {
        return Err(ApiError::NotFound(format!("zone {name} not found")));
    }
    apply(&cluster, CertificateCommand::RemoveZone(name)).await
}

/// `GET /shoal/acme/root`
pub(crate) async fn root(State(cluster): State<ClusterAccess>) -> Json<ShownRoot> {
    let views = cluster.views();
    let root = views.certificates.root();
    Json(ShownRoot {
        certificate: root.map(|root| root.certificate_pem.clone()),
        exposed: root.is_some_and(|root| root.revocations < views.revoked.len() as u64),
    })
}

/// `POST /shoal/acme/root`
pub(crate) async fn create_root(
    State(cluster): State<ClusterAccess>,
    Parsed(request): Parsed<CreateRoot>,
) -> Result<Json<Stored>, ApiError> {
    cluster.check_manager()?;
    let command = internal::create_root(request.replace)
        .map_err(|error| ApiError::Internal(format!("cannot create the root of the internal CA: {error}")))?;
    apply(&cluster, command).await
}

async fn apply(cluster: &ClusterAccess, command: CertificateCommand) -> Result<Json<Stored>, ApiError> {
    Ok(Json(cluster.apply(Command::Certificate(command)).await?.into()))
}
