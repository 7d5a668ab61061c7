//! Converts images to Docker's response formats.

use std::collections::BTreeSet;

use bollard::models::{ContainerConfig, HealthConfig, ImageConfig, ImageInspect, ImageInspectRootFs, ImageSummary};
use serde_json::{Value, json};
use shoal_api::timestamp::parse_rfc3339;
use shoal_images::{Digest, DockerConfig, Image, ImageHealth, ImageStore, ImageSummary as Stored, Reference};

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
        size: size(image.size_bytes),
        // Docker uses -1 for values that were not calculated.
        shared_size: -1,
        containers: -1,
        labels: image.config.labels_of_config().cloned().unwrap_or_default(),
        ..ImageSummary::default()
    }
}

/// Returns the response of `docker image inspect`. This call blocks.
pub(super) fn inspect(store: &ImageStore, image: &Image) -> Value {
    let document = store.config_document(image).ok().and_then(|bytes| serde_json::from_slice::<Value>(&bytes).ok());
    let document = document.unwrap_or_default();
    let text = |name: &str| document[name].as_str().unwrap_or_default();
    let parent = text("parent").parse::<Digest>().ok().filter(|parent| store.resolve(&parent.hex()).is_some());
    let container_config = serde_json::from_value::<ContainerConfig>(document["container_config"].clone());

    // API 1.44 has these fields, but the models describe a later version.
    let mut shown = json!(details(image));
    shown["Parent"] = json!(parent.map(|parent| parent.to_string()).unwrap_or_default());
    shown["Author"] = json!(text("author"));
    shown["Comment"] = json!(text("comment"));
    shown["DockerVersion"] = json!(text("docker_version"));
    shown["Container"] = json!(text("container"));
    shown["ContainerConfig"] = json!(container_config.unwrap_or_default());

    // Docker includes these fields even if they are empty, and clients rely on that.
    if let Some(config) = shown["Config"].as_object_mut() {
        for name in ["Cmd", "Entrypoint", "Env", "Labels", "OnBuild", "Volumes"] {
            config.entry(name).or_insert(Value::Null);
        }
        for name in ["User", "WorkingDir"] {
            config.entry(name).or_insert(json!(""));
        }
    }
    shown
}

fn details(image: &Image) -> ImageInspect {
    let config = &image.config;
    let layers = image.layers.iter().map(|layer| layer.diff_id.to_string()).collect();
    ImageInspect {
        id: Some(image.config_digest.to_string()),
        repo_tags: Some(tags(&image.references)),
        repo_digests: Some(digests(&image.references, image.indexes.first().copied().unwrap_or(image.digest))),
        created: config.created().clone(),
        config: Some(with_extensions(container_config(config.config().as_ref()).unwrap_or_default(), &image.docker)),
        architecture: Some(config.architecture().to_string()),
        variant: config.variant().clone(),
        os: Some(config.os().to_string()),
        os_version: config.os_version().clone(),
        size: Some(size(image.size_bytes)),
        root_fs: Some(ImageInspectRootFs { typ: "layers".to_owned(), layers: Some(layers) }),
        ..ImageInspect::default()
    }
}

/// Converts an image's configuration by way of JSON, where OCI and Docker use the same format.
fn container_config(config: Option<&impl serde::Serialize>) -> Option<ImageConfig> {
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
pub(super) fn history(image: &Image) -> Vec<Value> {
    let mut sizes = image.layers.iter().map(|layer| layer.blob.size_bytes);
    let steps = shoal_builder::history::completed(image).into_iter().map(|step| {
        let created = step.created().as_deref().and_then(parse_rfc3339).unwrap_or_default() / 1_000;
        let size_bytes = if step.empty_layer() == Some(true) { 0 } else { sizes.next().unwrap_or_default() };
        json!({
            "Id": "<missing>", "Created": created, "CreatedBy": step.created_by().as_deref().unwrap_or_default(),
            "Tags": null, "Size": size_bytes, "Comment": step.comment().as_deref().unwrap_or_default(),
        })
    });

    let mut steps: Vec<Value> = steps.collect();
    if let Some(last) = steps.last_mut() {
        last["Id"] = image.config_digest.to_string().into();
        last["Tags"] = tags(&image.references).into();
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

fn size(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_includes_health_check_and_shell() {
        let written = json!({ "Healthcheck": { "Test": ["CMD", "true"], "Retries": 2 }, "Shell": ["/bin/ash", "-c"] });
        let docker = serde_json::from_value(written.clone()).unwrap();
        assert_eq!(json!(with_extensions(ImageConfig::default(), &docker)), written);
    }
}
