//! Handles `/shoal/certificates` and `/shoal/acme`.

pub(crate) mod zones;

use axum::Json;
use axum::extract::State;
use reqwest::Url;
use shoal_api::certificates::{Acme, CertificateState, ShownCertificate, UpdateAcme};
use shoal_api::status::Stored;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_cluster::intent::model::certificates::{AcmeSettings, ExternalAccount, LETS_ENCRYPT, Order};
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::plan::certificates::{Method, NoMethod, Schedule};
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{CertificateCommand, Command, Views};
use shoal_engine::https::certificates::account::parse_mac_key;
use shoal_engine::https::certificates::bundle::{chain_to_pem, parse_certificates};
use shoal_engine::https::certificates::{managers, probe, status, with_schedule};
use shoal_operations::cluster::ClusterAccess;

use crate::http::body::Parsed;
use crate::http::error::{ApiError, abbreviate};
use crate::http::params::Segment;

const URL_BYTES_MAX: usize = 1_024;
const EMAIL_BYTES_MAX: usize = 254;
const KEY_ID_BYTES_MAX: usize = 256;
const TRUSTED_BYTES_MAX: usize = 32 * 1024;

/// `GET /shoal/certificates`
pub(crate) async fn list(State(cluster): State<ClusterAccess>) -> Json<Vec<ShownCertificate>> {
    Json(status::list(&cluster.views(), now_ms()))
}

/// `GET /shoal/certificates/{host}`: if an order has failed, this node also checks DNS and port 80 now.
pub(crate) async fn explain(
    State(cluster): State<ClusterAccess>,
    Segment(host): Segment,
) -> Result<Json<ShownCertificate>, ApiError> {
    let views = cluster.views();
    let host = find(&views, &host)?;
    let mut shown = with_schedule(&views, |schedule| status::of_host(&views, schedule, host));

    let method = with_schedule(&views, |schedule| schedule.method(host));
    if shown.secret.is_none() && shown.state != CertificateState::Valid && method == Ok(Method::Ports) {
        shown.diagnosis = probe::diagnose(&views, host).await;
    }
    status::suggest_internal_ca(&mut shown, method);
    Ok(Json(shown))
}

/// `POST /shoal/certificates/{host}/renew`: requests an attempt now, unless a rate limit forbids it.
pub(crate) async fn renew(
    State(cluster): State<ClusterAccess>,
    Segment(host): Segment,
) -> Result<Json<Stored>, ApiError> {
    cluster.check_manager()?;
    let views = cluster.views();
    let host = find(&views, &host)?;

    let order = with_schedule(&views, |schedule| requested(&views, schedule, host)).map_err(ApiError::Conflict)?;
    let command = CertificateCommand::WriteOrder { order: Box::new(order), key: None };
    Ok(Json(cluster.apply(Command::Certificate(command)).await?.into()))
}

fn requested(views: &Views, schedule: Schedule<'_>, host: &str) -> Result<Order, String> {
    if let Some(secret) = status::of_host(views, schedule, host).secret {
        return Err(format!(
            "the certificate for {host} is in a secret: replace it with `shoal secret update {secret} FILE`"
        ));
    }

    let order = schedule.order(schedule.ordered_name(host));
    if schedule.is_running(&order, &managers(views)) {
        return Err(format!("a certificate for {host} is being ordered: run `shoal why {host}` to see the result"));
    }

    let order = Order { is_requested: true, is_running: false, ..order };
    let next = schedule.next_attempt(&order).ok_or_else(|| match schedule.method(host) {
        Err(reason @ NoMethod::WildcardWithoutZone) => reason.to_string(),
        _ => "ACME is turned off: run `shoal cert config --acme on` first".to_owned(),
    })?;
    match next.limit {
        Some(limit) => Err(format!("cannot order a certificate for {host} before {}: {limit}", rfc3339(next.at_ms))),
        None => Ok(order),
    }
}

fn find<'a>(views: &'a Views, host: &str) -> Result<&'a str, ApiError> {
    views.https.matching_host(host).ok_or_else(|| {
        let host = abbreviate(host);
        ApiError::NotFound(format!("no service has the host name {host}: run `shoal cert ls` to list the names"))
    })
}

/// `GET /shoal/acme`
pub(crate) async fn settings(State(cluster): State<ClusterAccess>) -> Json<Acme> {
    let views = cluster.views();
    let AcmeSettings { is_enabled, directory, email, trusted_pem, external_account } = views.certificates.acme();
    let registration = views.certificates.account_at(&directory).and_then(|account| account.registration.as_ref());
    let (eab_key_id, eab_secret) = external_account.map(|it| (it.key_id, it.secret.to_string())).unzip();

    Json(Acme {
        enabled: is_enabled,
        directory,
        email,
        directory_ca: trusted_pem,
        eab_key_id,
        eab_secret,
        account: registration.map(|known| known.url.clone()),
        exposed_at: status::exposed_accounts(&views),
    })
}

/// `POST /shoal/acme`
pub(crate) async fn configure(
    State(cluster): State<ClusterAccess>,
    Parsed(update): Parsed<UpdateAcme>,
) -> Result<Json<Stored>, ApiError> {
    cluster.check_manager()?;
    let current = cluster.views().certificates.acme();
    let mut settings = updated(current.clone(), update.clone()).map_err(ApiError::BadRequest)?;

    // A binding belongs to one CA.
    if update.eab_key_id.is_some() || update.eab_secret.is_some() || settings.directory != current.directory {
        let key_id = update.eab_key_id.unwrap_or_default();
        settings.external_account = parse_binding(&cluster, key_id, &update.eab_secret.unwrap_or_default())?;
    }
    Ok(Json(cluster.apply(Command::Certificate(CertificateCommand::Configure(settings))).await?.into()))
}

fn parse_binding(cluster: &ClusterAccess, key_id: String, secret: &str) -> Result<Option<ExternalAccount>, ApiError> {
    if key_id.is_empty() && secret.is_empty() {
        return Ok(None);
    }
    if key_id.is_empty() || secret.is_empty() {
        return Err(ApiError::BadRequest("external account binding needs --eab-key-id and --eab-secret".to_owned()));
    }
    if key_id.len() > KEY_ID_BYTES_MAX || !key_id.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(ApiError::BadRequest(format!(
            "invalid key id: use up to {KEY_ID_BYTES_MAX} ASCII characters without spaces"
        )));
    }

    let (secret, plain) = read_secret(cluster, secret)?;
    if parse_mac_key(&plain.0).is_none() {
        return Err(ApiError::BadRequest(format!("secret {secret} must contain only the CA's MAC key, in base64")));
    }
    Ok(Some(ExternalAccount { key_id, secret }))
}

fn read_secret(cluster: &ClusterAccess, name: &str) -> Result<(ObjectName, Plain), ApiError> {
    let views = cluster.views();
    // The name is not repeated, because a user may have passed the credentials instead.
    let secret = ObjectName::new(name).ok().and_then(|name| views.secrets.get(&name)).ok_or_else(|| {
        ApiError::BadRequest("no secret has this name: store the credentials with `shoal secret create`".to_owned())
    })?;

    let plain = views.encrypted.open(&secret.id, &cluster.about.id, &*cluster.about.vault);
    let plain =
        plain.ok_or_else(|| ApiError::Conflict(format!("secret {name} has not reached this node: try again")))?;
    Ok((secret.name.clone(), plain))
}

fn updated(mut settings: AcmeSettings, update: UpdateAcme) -> Result<AcmeSettings, String> {
    settings.is_enabled = update.enabled.unwrap_or(settings.is_enabled);
    if let Some(directory) = update.directory {
        settings.directory = if directory.is_empty() { LETS_ENCRYPT.to_owned() } else { parse_directory(&directory)? };
    }
    if let Some(email) = update.email {
        settings.email = (!email.is_empty()).then(|| parse_email(email)).transpose()?;
    }
    if let Some(pem) = update.directory_ca {
        settings.trusted_pem = (!pem.is_empty()).then(|| parse_trusted(&pem)).transpose()?;
    }
    Ok(settings)
}

/// Every node can read the settings, so the URL must not contain a password.
fn parse_directory(text: &str) -> Result<String, String> {
    let is_valid = |url: &Url| {
        let has_login = !url.username().is_empty() || url.password().is_some();
        url.scheme() == "https" && !has_login && url.fragment().is_none() && url.as_str().len() <= URL_BYTES_MAX
    };

    // The ACME library panics on a URL that the `http` crate rejects.
    let url = Url::parse(text).ok().filter(|url| is_valid(url) && url.as_str().parse::<hyper::Uri>().is_ok());
    url.map(String::from)
        .ok_or_else(|| format!("invalid ACME directory: use an https URL without a login, such as {LETS_ENCRYPT}"))
}

fn parse_email(email: String) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"@,?<>:\"\\".contains(&byte);
    let is_part = |part: &str| !part.is_empty() && part.bytes().all(is_allowed);
    let is_valid = email.split_once('@').is_some_and(|(user, domain)| is_part(user) && is_part(domain));

    if !is_valid || email.len() > EMAIL_BYTES_MAX {
        return Err(format!("invalid email address {}: use one address, such as ops@example.com", abbreviate(&email)));
    }
    Ok(email)
}

/// Keeps only the certificates, so that a private key in the same file is not stored.
fn parse_trusted(pem: &str) -> Result<String, String> {
    let invalid = |reason: String| format!("invalid CA certificate for the ACME directory: {reason}");
    let pem = chain_to_pem(&parse_certificates(pem.as_bytes()).map_err(invalid)?);
    if pem.len() > TRUSTED_BYTES_MAX {
        return Err(invalid(format!("it is larger than {TRUSTED_BYTES_MAX} bytes")));
    }
    Ok(pem)
}
