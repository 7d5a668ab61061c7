//! Handles `POST /containers/create`.

use axum::extract::State;
use axum::http::header::USER_AGENT;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bollard::models::{ContainerCreateResponse, NetworkingConfig};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use shoal_api::labels::{self, Place};
use shoal_engine::container::config::HostConfig;
use shoal_engine::standalone::{self, LIKE_LABEL, NewContainer};
use shoal_images::Image;

use super::complete;
use crate::engine::{ContainerAccess, containers};
use crate::http::audit::Created;
use crate::http::body::{Parsed, from_value};
use crate::http::error::{ApiError, abbreviate};
use crate::http::params::Params;
use crate::networks::attachments;
use crate::{images, lookup};

/// The fields of the request that are not part of the container's `Config`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct OtherFields {
    host_config: HostConfig,
    networking_config: NetworkingConfig,
    /// Clients before API 1.44 send the address of the first network here.
    mac_address: String,
}

/// `POST /containers/create?name=NAME&platform=PLATFORM`
pub(crate) async fn create(
    State(node): State<ContainerAccess>,
    State(image_access): State<images::ImageAccess>,
    params: Params,
    headers: HeaderMap,
    Parsed(body): Parsed<Map<String, Value>>,
) -> Result<Response, ApiError> {
    let mut request = parse(body)?;
    labels::check(Place::Container, params.text("name").unwrap_or("without a name"), &request.config.labels, [])?;
    for mode in [&mut request.host.network_mode, &mut request.host.pid_mode, &mut request.host.ipc_mode] {
        resolve_container(&node, mode)?;
    }

    images::fetch_own_if_missing(&image_access, &request.config.image).await?;
    let image_id = choose_image(&node, &mut request, params.text("platform")).await?;
    let mut warnings = Vec::new();
    if !request.host.port_bindings.is_empty() && request.host.network_mode == "host" {
        warnings.push(
            "published ports are not needed on the host network, where a container opens its own ports".to_owned(),
        );
    }

    let name = params.text("name").map(str::to_owned);
    let container = complete(&node, |all| async move { all.create(name.as_deref(), image_id, request).await })
        .await
        .map_err(|error| prevent_pull(error, &headers))?;

    let response = ContainerCreateResponse { id: container.id.clone(), warnings };
    let audited = Extension(Created(container.record().name.clone()));
    Ok((StatusCode::CREATED, audited, Json(response)).into_response())
}

/// Docker's CLI takes status 404 for a missing image. It would pull the image, and show only the error of that pull.
fn prevent_pull(error: ApiError, headers: &HeaderMap) -> ApiError {
    let is_docker_cli = headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Docker-Client/"));
    match error {
        ApiError::NotFound(text) | ApiError::Standalone(standalone::Error::NotFound(text)) if is_docker_cli => {
            ApiError::BadRequest(text)
        }
        error => error,
    }
}

fn parse(mut body: Map<String, Value>) -> Result<NewContainer, ApiError> {
    for (name, value) in &mut body {
        match (name.to_ascii_lowercase().as_str(), value) {
            ("cmd" | "entrypoint", word @ Value::String(_)) => *word = json!([word.take()]),
            // These maps are sets, and clients send various values.
            ("volumes" | "exposedports", Value::Object(set)) => set.values_mut().for_each(|value| *value = json!({})),
            _ => {}
        }
    }

    let body = Value::Object(body);
    let OtherFields { mut host_config, mut networking_config, mac_address } = from_value(body.clone())?;
    if host_config.network_mode.is_empty() {
        host_config.network_mode = "default".to_owned();
    }

    if !mac_address.is_empty() {
        let endpoints = networking_config.endpoints_config.get_or_insert_default();
        let network = match endpoints.keys().next() {
            Some(only) if endpoints.len() == 1 => only.clone(),
            _ => host_config.network_mode.clone(),
        };
        endpoints.entry(network).or_default().mac_address = Some(mac_address);
    }
    Ok(NewContainer::new(from_value(body)?, host_config, networking_config))
}

/// Replaces the name in a mode such as `container:NAME` with the container's ID.
fn resolve_container(node: &ContainerAccess, mode: &mut String) -> Result<(), ApiError> {
    if let Some(name) = mode.strip_prefix("container:") {
        // Clients would respond to status 404 by pulling the image.
        let target = containers::target(node, name).map_err(|error| ApiError::BadRequest(error.to_string()))?;
        if let containers::Target::Task(task) = &target
            && task.node != node.cluster.about.id
        {
            let place = lookup::node_name(&node.cluster.views(), &task.node);
            return Err(ApiError::Conflict(format!(
                "cannot join a namespace of {name}: it is not running on this node, but on {place}; run the command \
                 there, or use `shoal debug {name}`"
            )));
        }
        *mode = format!("container:{}", target.id());
    }
    Ok(())
}

/// Returns the ID of the requested image, or of the service's image for `shoal run --like`.
async fn choose_image(
    node: &ContainerAccess,
    request: &mut NewContainer,
    platform: Option<&str>,
) -> Result<String, ApiError> {
    let name = &request.config.image;
    if !name.is_empty() {
        let image = images::find(&node.images, name).await?;
        if let Some(platform) = platform.filter(|platform| !is_for(&image, platform)) {
            return Err(ApiError::NotFound(format!(
                "image with reference {name} was found but does not match the specified platform {}",
                abbreviate(platform)
            )));
        }
        return Ok(image.config_digest.to_string());
    }

    let Some(name) = request.config.labels.get(LIKE_LABEL) else {
        return Err(ApiError::BadRequest("no image specified".to_owned()));
    };
    if node.cluster.is_waiting() {
        return Err(ApiError::not_member(&node.cluster));
    }
    let views = node.cluster.views();
    let service = lookup::service(&views, name)?;

    // A worker shows the environment and the arguments of its own tasks only.
    let own = node.cluster.about.id;
    if !views.is_manager(&own) && !views.assignments.slots(&service.id).any(|(_, node)| node == own) {
        let name = &service.spec.name;
        return Err(ApiError::Denied(format!("this worker has no task of {name}: use --like on a manager")));
    }
    Ok(node.standalone.make_like(request, &views, service, attachments::names(service)).await?)
}

/// Compares an image with a platform such as `linux`, `arm64` or `linux/arm64/v8`.
fn is_for(image: &Image, platform: &str) -> bool {
    let own = [image.config.os().to_string(), image.config.architecture().to_string()];
    let platform = platform.to_ascii_lowercase().replace("x86_64", "amd64").replace("aarch64", "arm64");
    platform.split('/').take(2).all(|part| own.iter().any(|own| own == part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forms_of_older_clients_are_accepted() {
        let body = json!({ "cmd": "date", "Volumes": { "/data": null }, "MacAddress": "02:00:00:00:00:01" });
        let request = parse(body.as_object().unwrap().clone()).unwrap();

        assert_eq!(request.config.cmd.unwrap(), ["date"]);
        assert_eq!(request.config.volumes.into_keys().collect::<Vec<_>>(), ["/data"]);
        let endpoints = request.networking.endpoints_config.unwrap();
        assert_eq!(endpoints["default"].mac_address.as_deref(), Some("02:00:00:00:00:01"));
    }
}
