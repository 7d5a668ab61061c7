//! Converts images to Docker's response formats.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bollard::models::{ContainerConfig, HealthConfig, ImageConfig, ImageInspect, ImageInspectRootFs, ImageSummary};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use shoal_api::timestamp::parse_rfc3339;
use shoal_engine::container::signed;
use shoal_images::{Digest, DockerConfig, Image, ImageHealth, ImageStore, ImageSummary as Stored, Reference};

/// The response of `docker image inspect`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ShownImage {
    #[serde(flatten)]
    details: ImageInspect,
    #[serde(flatten)]
    provenance: Provenance,
    config: ShownConfig,
}

/// The fields of an image configuration that describe how the image was created.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all(serialize = "PascalCase"))]
struct Provenance {
    #[serde(deserialize_with = "or_default")]
    parent: String,
    #[serde(deserialize_with = "or_default")]
    author: String,
    #[serde(deserialize_with = "or_default")]
    comment: String,
    #[serde(deserialize_with = "or_default")]
    docker_version: String,
    #[serde(deserialize_with = "or_default")]
    container: String,
    #[serde(deserialize_with = "or_default")]
    container_config: ContainerConfig,
}

/// Ignores an invalid value. The store accepts such images, because containers do not depend on these fields.
fn or_default<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(field: D) -> Result<T, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(field)?).unwrap_or_default())
}

/// An image's `Config`. Docker includes the named fields even if they are empty, and clients rely on that.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ShownConfig {
    cmd: Option<Vec<String>>,
    entrypoint: Option<Vec<String>>,
    env: Option<Vec<String>>,
    labels: Option<HashMap<String, String>>,
    on_build: Option<Vec<String>>,
    volumes: Option<BTreeMap<String, EmptyObject>>,
    user: String,
    working_dir: String,
    #[serde(flatten)]
    rest: ImageConfig,
}

#[derive(Serialize)]
struct EmptyObject {}

impl From<ImageConfig> for ShownConfig {
    fn from(mut config: ImageConfig) -> Self {
        Self {
            cmd: config.cmd.take(),
            entrypoint: config.entrypoint.take(),
            env: config.env.take(),
            labels: config.labels.take(),
            on_build: config.on_build.take(),
            volumes: config.volumes.take().map(|paths| paths.into_iter().map(|path| (path, EmptyObject {})).collect()),
            user: config.user.take().unwrap_or_default(),
            working_dir: config.working_dir.take().unwrap_or_default(),
            rest: config,
        }
    }
}

/// One row of `docker history`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct HistoryRow {
    id: String,
    created: u64,
    created_by: String,
    tags: Option<Vec<String>>,
    size: u64,
    comment: String,
}

/// Returns an image's build time in milliseconds since the Unix epoch.
pub(super) fn created_ms(image: &Stored) -> u64 {
    image.created.as_deref().and_then(parse_rfc3339).unwrap_or_default()
}

pub(super) fn summary(image: Stored) -> ImageSummary {
    let created = created_ms(&image);
    ImageSummary {
        id: image.config_digest.to_string(),
        repo_tags: tags(&image.references),
        repo_digests: digests(&image.references, image.indexes.first().copied().unwrap_or(image.digest)),
        created: i64::try_from(created / 1_000).unwrap_or_default(),
        size: signed(image.size_bytes),
        // Docker uses -1 for values that were not calculated.
        shared_size: -1,
        containers: -1,
        labels: image.config.labels_of_config().cloned().unwrap_or_default(),
        ..ImageSummary::default()
    }
}

/// Returns the response of `docker image inspect`. This call blocks.
pub(super) fn inspect(store: &ImageStore, image: &Image) -> ShownImage {
    let document = store.config_document(image).unwrap_or_default();
    let mut provenance: Provenance = serde_json::from_slice(&document).unwrap_or_default();
    if !provenance.parent.parse::<Digest>().is_ok_and(|parent| store.resolve(&parent.hex()).is_some()) {
        provenance.parent.clear();
    }

    let config = container_config(image.config.config().as_ref()).unwrap_or_default();
    ShownImage { details: details(image), provenance, config: with_extensions(config, &image.docker).into() }
}

fn details(image: &Image) -> ImageInspect {
    let config = &image.config;
    let layers = image.layers.iter().map(|layer| layer.diff_id.to_string()).collect();
    ImageInspect {
        id: Some(image.config_digest.to_string()),
        repo_tags: Some(tags(&image.references)),
        repo_digests: Some(digests(&image.references, image.indexes.first().copied().unwrap_or(image.digest))),
        created: config.created().clone(),
        architecture: Some(config.architecture().to_string()),
        variant: config.variant().clone(),
        os: Some(config.os().to_string()),
        os_version: config.os_version().clone(),
        size: Some(signed(image.size_bytes)),
        root_fs: Some(ImageInspectRootFs { typ: "layers".to_owned(), layers: Some(layers) }),
        ..ImageInspect::default()
    }
}

/// Converts an image's configuration by way of JSON, where OCI and Docker use the same format.
fn container_config(config: Option<&impl Serialize>) -> Option<ImageConfig> {
    serde_json::to_value(config?).and_then(serde_json::from_value).ok()
}

/// Adds the fields that Docker defines beyond the OCI configuration.
fn with_extensions(config: ImageConfig, docker: &DockerConfig) -> ImageConfig {
    let health = |ImageHealth { test, interval, timeout, start_period, start_interval, retries }| HealthConfig {
        test,
        interval,
        timeout,
        retries,
        start_period,
        start_interval,
    };
    ImageConfig {
        healthcheck: docker.healthcheck.clone().map(health),
        shell: docker.shell.clone(),
        on_build: docker.on_build.clone(),
        ..config
    }
}

/// Returns the rows of `docker history`.
pub(super) fn history(image: &Image) -> Vec<HistoryRow> {
    let mut sizes = image.layers.iter().map(|layer| layer.blob.size_bytes);
    let steps = shoal_builder::history::completed(image).into_iter().map(|step| {
        let created = step.created().as_deref().and_then(parse_rfc3339).unwrap_or_default() / 1_000;
        let size_bytes = if step.empty_layer() == Some(true) { 0 } else { sizes.next().unwrap_or_default() };
        HistoryRow {
            id: "<missing>".to_owned(),
            created,
            created_by: step.created_by().clone().unwrap_or_default(),
            tags: None,
            size: size_bytes,
            comment: step.comment().clone().unwrap_or_default(),
        }
    });

    let mut steps: Vec<HistoryRow> = steps.collect();
    if let Some(last) = steps.last_mut() {
        last.id = image.config_digest.to_string();
        last.tags = Some(tags(&image.references));
    }

    // Docker lists the newest step first.
    steps.reverse();
    steps
}

fn tags(references: &BTreeSet<Reference>) -> Vec<String> {
    references.iter().filter(|reference| reference.tag().is_some()).map(ToString::to_string).collect()
}

/// Returns `repository@digest` once for each of the image's repositories.
fn digests(references: &BTreeSet<Reference>, digest: Digest) -> Vec<String> {
    let names: BTreeSet<String> = references.iter().map(Reference::familiar_name).collect();
    names.into_iter().map(|name| format!("{name}@{digest}")).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn config_includes_empty_fields() {
        let written = json!({ "Volumes": { "/data": {} }, "StopSignal": "SIGINT" });
        let expected = json!({
            "Cmd": null, "Entrypoint": null, "Env": null, "Labels": null, "OnBuild": null, "User": "", "WorkingDir": "",
            "Volumes": { "/data": {} }, "StopSignal": "SIGINT",
        });
        assert_eq!(json!(ShownConfig::from(container_config(Some(&written)).unwrap())), expected);
    }

    #[test]
    fn invalid_provenance_field_does_not_hide_the_others() {
        let written = json!({ "docker_version": "25", "comment": null, "container_config": 7 });
        let expected = json!({
            "Parent": "", "Author": "", "Comment": "", "DockerVersion": "25", "Container": "", "ContainerConfig": {},
        });
        assert_eq!(json!(serde_json::from_value::<Provenance>(written).unwrap()), expected);
    }

    #[test]
    fn config_includes_health_check_and_shell() {
        let written = json!({ "Healthcheck": { "Test": ["CMD", "true"], "Retries": 2 }, "Shell": ["/bin/ash", "-c"] });
        let docker = serde_json::from_value(written.clone()).unwrap();
        assert_eq!(json!(with_extensions(ImageConfig::default(), &docker)), written);
    }
}
