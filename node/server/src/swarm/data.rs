//! Handles `/secrets` and `/configs`, whose contents tasks receive as files.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bollard::models::{Driver, SecretSpec};
use serde::Serialize;
use shoal_api::labels::{self, Place};
use shoal_api::services::Compared;
use shoal_api::status::Stored;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_api::versions::{DEPLOYMENT_HEADER, DataCreated};
use shoal_cluster::intent::model::certificates::{CERTIFICATE_LABEL, is_certificate};
use shoal_cluster::intent::model::object::{Data, DataKind, ObjectName};
use shoal_cluster::intent::model::switch;
use shoal_cluster::membership::member::Role;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, NewObject, ObjectId, Views};
use shoal_engine::executor::render;
use shoal_engine::https::certificates::bundle::Bundle;
use shoal_engine::https::certificates::provider::Provider;
use shoal_operations::access::{Permissions, stack_of};
use shoal_operations::cluster::ClusterAccess;
use shoal_sys::random::random;

use crate::access::denied;
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::filters::Filters;
use crate::http::params::{Params, Segment};
use crate::http::trace;
use crate::lookup::{self, TypedId};

const FILTERS: &[&str] = &["id", "name", "names", "label"];
const TEMPLATE_DRIVER: &str = "golang";

/// A secret or config in Docker's format.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Shown {
    #[serde(rename = "ID")]
    id: String,
    version: Index,
    created_at: String,
    updated_at: String,
    spec: ShownSpec,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Index {
    index: u64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ShownSpec {
    name: String,
    labels: BTreeMap<String, String>,
    /// The contents in base64. Only managers return this field, and only for configs.
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    templating: Option<Driver>,
    /// Names the field that was omitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    hidden: Option<&'static str>,
}

/// Returns the routes under `/secrets` or `/configs`.
pub(crate) fn routes(kind: DataKind) -> Router<ClusterAccess> {
    Router::new()
        .route("/", get(move |node, params| list(kind, node, params)))
        .route("/create", post(move |node, spec| create(kind, node, spec)))
        .route(
            "/{id}",
            get(move |node, id| inspect(kind, node, id)).merge(delete(move |node, id| remove(kind, node, id))),
        )
        .route("/{id}/update", post(move |node, id, params, spec| update(kind, node, id, params, spec)))
}

async fn list(
    kind: DataKind,
    State(cluster): State<ClusterAccess>,
    params: Params,
) -> Result<Json<Vec<Shown>>, ApiError> {
    let filters = Filters::read(&params, FILTERS)?;
    let views = cluster.views();
    let ids: Vec<TypedId> = filters.values("id").map(TypedId::new).collect();
    let matches = |data: &&Data| {
        lookup::passes_id_filter(&ids, data.id.0)
            && filters.any("name", |prefix| data.name.as_str().starts_with(prefix))
            && filters.any("names", |name| data.name.as_str() == name)
            && filters.labels("label", |key| data.labels.get(key).map(String::as_str))
    };

    Ok(Json(views.data(kind).values().filter(matches).map(|data| show(kind, &cluster, &views, data)).collect()))
}

async fn inspect(
    kind: DataKind,
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
) -> Result<Json<Shown>, ApiError> {
    let views = cluster.views();
    Ok(Json(show(kind, &cluster, &views, find(kind, &views, &id)?)))
}

async fn create(
    kind: DataKind,
    State(cluster): State<ClusterAccess>,
    Parsed(spec): Parsed<SecretSpec>,
) -> Result<(StatusCode, Json<DataCreated>), ApiError> {
    if spec.driver.is_some() {
        return Err(ApiError::not_supported(
            format!("{} drivers (Driver)", kind.word()),
            "pass the contents as a file or on standard input",
        ));
    }
    let is_template = is_template(kind, spec.templating.as_ref())?;

    let name = ObjectName::new(&spec.name.unwrap_or_default());
    let name = name.map_err(|error| ApiError::BadRequest(format!("invalid {} name: {error}", kind.word())))?;
    let bytes = decode(kind, &spec.data.unwrap_or_default())?;
    if is_template {
        check_template(kind, &bytes).await?;
    }

    let id = ObjectId(random());
    let new = NewObject { id, name, labels: spec.labels.unwrap_or_default().into_iter().collect() };
    labels::check(place(kind), new.name.as_str(), &new.labels, [])?;
    if kind == DataKind::Secret {
        check_certificate(&new.labels, &bytes)?;
    }

    let applied = cluster.apply(Command::CreateData { kind, new, plain: Plain(bytes), is_template }).await?;
    let warnings = Stored::from(applied).warnings.unwrap_or_default();
    Ok((StatusCode::CREATED, Json(DataCreated { id: id.to_string(), warnings })))
}

fn place(kind: DataKind) -> Place {
    match kind {
        DataKind::Secret => Place::Secret,
        DataKind::Config => Place::Config,
    }
}

fn is_template(kind: DataKind, driver: Option<&Driver>) -> Result<bool, ApiError> {
    match driver.map(|driver| driver.name.as_str()) {
        None | Some("") => Ok(false),
        Some(TEMPLATE_DRIVER) => Ok(true),
        Some(_) => Err(ApiError::BadRequest(format!("unknown template driver for a {}: use golang", kind.word()))),
    }
}

async fn check_template(kind: DataKind, bytes: &[u8]) -> Result<(), ApiError> {
    let invalid = |reason| ApiError::BadRequest(format!("the {} is not a valid template: {reason}", kind.word()));
    let bytes = bytes.to_vec();
    let checked = trace::spawn_blocking(move || render::check(kind, &bytes)).await;
    checked.unwrap_or_else(|error| Err(error.to_string())).map_err(invalid)
}

/// Decodes and checks the data that a client sent. Error messages never include the data.
fn decode(kind: DataKind, text: &str) -> Result<Vec<u8>, ApiError> {
    let bytes = BASE64_STANDARD.decode(text);
    let bytes = bytes.map_err(|_| ApiError::BadRequest(format!("the {}'s data is not valid base64", kind.word())))?;
    match bytes.len() {
        0 => Err(ApiError::BadRequest(format!("the {} has no data: it must contain at least one byte", kind.word()))),
        length if length <= kind.bytes_max() => Ok(bytes),
        length => Err(ApiError::BadRequest(format!(
            "the {} has {length} bytes, more than the limit of {}: use a volume or an image instead",
            kind.word(),
            kind.bytes_max()
        ))),
    }
}

async fn update(
    kind: DataKind,
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
    params: Params,
    Parsed(spec): Parsed<SecretSpec>,
) -> Result<StatusCode, ApiError> {
    // Check the role before comparing the data. Otherwise a worker's client could test guesses of the contents.
    cluster.check_manager()?;
    let version = params.number("version")?;
    let labels: BTreeMap<String, String> = spec.labels.unwrap_or_default().into_iter().collect();

    let id = {
        let views = cluster.views();
        let data = find(kind, &views, &id)?;
        check_managed(kind, data)?;
        if kind == DataKind::Secret {
            cluster.note_secret_test(&data.name);
        }

        let other_name = spec.name.as_ref().is_some_and(|name| name != data.name.as_str());
        let other_bytes = match spec.data.as_deref() {
            None | Some("") => false,
            Some(text) => opened(&cluster, &views, data).as_ref() != Some(&decode(kind, text)?),
        };
        let other_templating = is_template(kind, spec.templating.as_ref())? && !data.spec.is_template;
        if other_name || other_bytes || other_templating || spec.driver.is_some() {
            return Err(ApiError::Immutable(kind.word()));
        }

        labels::check(place(kind), data.name.as_str(), &labels, &data.labels)?;
        let is_relabelled = labels.get(CERTIFICATE_LABEL) != data.labels.get(CERTIFICATE_LABEL);
        if kind == DataKind::Secret && is_relabelled {
            check_certificate(&labels, &opened(&cluster, &views, data).unwrap_or_default())?;
        }
        data.id
    };

    cluster.apply(Command::LabelData { kind, id, version, labels }).await?;
    Ok(StatusCode::OK)
}

/// `POST /shoal/secrets/{id or name}` and `POST /shoal/configs/{id or name}`: replaces the contents with `Data`.
pub(crate) async fn replace(
    kind: DataKind,
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
    headers: HeaderMap,
    Parsed(spec): Parsed<SecretSpec>,
) -> Result<Json<Stored>, ApiError> {
    cluster.check_manager()?;
    let views = cluster.views();
    let data = find(kind, &views, &id)?;
    let id = data.id;
    let plain = Plain(decode(kind, &spec.data.unwrap_or_default())?);
    if data.spec.is_template {
        check_template(kind, &plain.0).await?;
    }
    if kind == DataKind::Secret && is_certificate(data) {
        check_certificate(&data.labels, &plain.0)?;
    }
    if kind == DataKind::Secret {
        // Contents that equal an earlier version restore it, which the services' versions show.
        cluster.note_secret_test(&data.name);
        for provider in views.certificates.zones.iter().filter_map(|zone| zone.provider_with(&data.name)) {
            Provider::parse(&provider.name, &plain.0).map_err(|error| ApiError::BadRequest(error.to_string()))?;
        }
    }
    // A deployment is checked when it updates each service, which may get more files.
    if !headers.contains_key(DEPLOYMENT_HEADER) {
        super::reloads::check_contents(&cluster, kind, id, &plain.0).await?;
    }

    Ok(Json(cluster.apply(Command::UpdateData { kind, id, plain }).await?.into()))
}

/// `POST /shoal/secrets/{id or name}/compare`: reports whether the contents equal `Data`, and changes nothing.
pub(crate) async fn compare_secret(
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
    Parsed(spec): Parsed<SecretSpec>,
) -> Result<Json<Compared>, ApiError> {
    // A worker's client must not be able to test guesses of the contents.
    cluster.check_manager()?;

    let views = cluster.views();
    let secret = find(DataKind::Secret, &views, &id)?;
    check_managed(DataKind::Secret, secret)?;
    let sent = decode(DataKind::Secret, &spec.data.unwrap_or_default())?;
    let stored = opened(&cluster, &views, secret).ok_or_else(|| {
        ApiError::Unavailable(format!("this node has not received the secret {} yet: try again", secret.name))
    })?;
    Ok(Json(Compared { equal: stored == sent }))
}

/// Keeps a deploy key from testing guesses of another stack's contents.
fn check_managed(kind: DataKind, data: &Data) -> Result<(), ApiError> {
    if !Permissions::current().manages(stack_of(&data.labels)) {
        return Err(denied(format!("{} {} is not in one of your stacks", kind.word(), data.name)));
    }
    Ok(())
}

async fn remove(
    kind: DataKind,
    State(cluster): State<ClusterAccess>,
    Segment(id): Segment,
) -> Result<StatusCode, ApiError> {
    let id = find(kind, &cluster.views(), &id)?.id;
    cluster.apply(Command::RemoveData { kind, id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) fn find<'a>(kind: DataKind, views: &'a Views, text: &str) -> Result<&'a Data, ApiError> {
    let objects = views.data(kind);
    let named = ObjectName::new(text).ok().and_then(|name| objects.get(&name));
    lookup::find(kind.word(), text, objects.values(), |data| data.id.0, named)
}

fn show(kind: DataKind, cluster: &ClusterAccess, views: &Views, data: &Data) -> Shown {
    let is_worker = cluster.role() == Role::Worker;
    let is_hidden = is_worker || !Permissions::current().manages(stack_of(&data.labels));
    let reason = if is_worker { "Data: this node is a worker, ask a manager" } else { "Data: your role cannot see it" };
    let bytes = (kind == DataKind::Config && !is_hidden).then(|| opened(cluster, views, data)).flatten();
    Shown {
        id: data.id.to_string(),
        version: Index { index: data.index },
        created_at: rfc3339(data.created_ms),
        updated_at: rfc3339(data.updated_ms),
        spec: ShownSpec {
            name: data.name.to_string(),
            labels: data.labels.clone(),
            data: bytes.map(|bytes| BASE64_STANDARD.encode(bytes)),
            templating: data.spec.is_template.then(|| Driver { name: TEMPLATE_DRIVER.to_owned(), options: None }),
            hidden: (kind == DataKind::Config && is_hidden).then_some(reason),
        },
    }
}

/// Decrypts the contents. Returns `None` if some parts have not arrived yet.
fn opened(cluster: &ClusterAccess, views: &Views, data: &Data) -> Option<Vec<u8>> {
    views.encrypted.open(&data.id, &cluster.about.id, &*cluster.about.vault).map(|plain| plain.0)
}

/// Rejects a secret that is labelled as a certificate but cannot be served.
fn check_certificate(labels: &BTreeMap<String, String>, contents: &[u8]) -> Result<(), ApiError> {
    let reason = match labels.get(CERTIFICATE_LABEL).map(|value| switch::parse(value)) {
        None | Some(Ok(false)) => return Ok(()),
        Some(Ok(true)) => match Bundle::parse(contents) {
            Ok(bundle) if bundle.until_ms > now_ms() => return Ok(()),
            Ok(bundle) => format!("it expired at {}", rfc3339(bundle.until_ms)),
            Err(reason) => reason,
        },
        Some(Err(error)) => return Err(ApiError::BadRequest(format!("invalid {CERTIFICATE_LABEL}: {error}"))),
    };

    Err(ApiError::BadRequest(format!(
        "the secret is not a valid certificate: {reason}; a secret with the label {CERTIFICATE_LABEL} must contain a \
         certificate, its intermediates and its key, as in `cat fullchain.pem privkey.pem`"
    )))
}
