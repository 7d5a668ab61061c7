//! Reads JSON request bodies with limits on size and time. Errors include the position of the invalid value.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequest, Request};
use futures::TryStreamExt;
use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_api::lenient::read_model;
use shoal_api::specs::containers;

use super::audit::NamedObject;
use super::error::{ApiError, abbreviate};

/// Maximum size of a JSON body. The largest legitimate body is a base64-encoded config.
pub(crate) const JSON_BYTES_MAX: usize = 2 << 20;

/// Timeout for receiving a JSON body.
const ARRIVAL_MAX: Duration = Duration::from_secs(30);

/// The field of a container spec that lists the fields which a worker has redacted.
pub(crate) const HIDDEN: &str = "Hidden";

/// Extracts a JSON body. Unknown fields are ignored, as in Docker Engine.
#[derive(Debug)]
pub(crate) struct Parsed<T>(pub(crate) T);

impl<T, S> FromRequest<S> for Parsed<T>
where
    T: DeserializeOwned,
    S: Sync,
{
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        let object = request.extensions().get::<NamedObject>().cloned();
        let read = tokio::time::timeout(ARRIVAL_MAX, read(request.into_body()));
        let bytes = read.await.map_err(|_| ApiError::TooSlow(ARRIVAL_MAX))??;

        let given = to_value(&bytes)?;
        if let Some(object) = object {
            object.read_from(&given);
        }
        from_value(given).map(Self)
    }
}

/// Reads a whole body of at most [`JSON_BYTES_MAX`] bytes.
async fn read(body: Body) -> Result<Vec<u8>, ApiError> {
    let unreadable = |error| ApiError::BadRequest(format!("cannot read the request body: {error}"));
    let mut chunks = body.into_data_stream();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.try_next().await.map_err(unreadable)? {
        if bytes.len() + chunk.len() > JSON_BYTES_MAX {
            drain(Body::from_stream(chunks)).await;
            return Err(ApiError::TooLarge { max_bytes: JSON_BYTES_MAX as u64 });
        }
        bytes.extend_from_slice(&chunk);
    }

    Ok(bytes)
}

/// Discards up to 64 MiB of a rejected request's body. A client that cannot finish sending its request reports a
/// broken connection instead of the error response.
pub(crate) async fn drain(body: Body) {
    const BYTES_MAX: u64 = 64 << 20;
    let mut chunks = body.into_data_stream();
    let mut bytes = 0;

    while let Ok(Ok(Some(chunk))) = tokio::time::timeout(ARRIVAL_MAX, chunks.try_next()).await {
        bytes += chunk.len() as u64;
        if bytes > BYTES_MAX {
            return;
        }
    }
}

/// Parses JSON. An empty body and `null` are treated as `{}`.
fn to_value(bytes: &[u8]) -> Result<Value, ApiError> {
    let bytes = if matches!(bytes.trim_ascii(), b"" | b"null") { b"{}" } else { bytes };
    serde_json::from_slice(bytes).map_err(malformed)
}

pub(crate) fn from_value<T: DeserializeOwned>(mut given: Value) -> Result<T, ApiError> {
    reject_redacted(&mut given)?;
    read_model(given).map_err(malformed)
}

fn malformed(error: impl ToString) -> ApiError {
    ApiError::BadRequest(format!("malformed JSON: {}", abbreviate(&error.to_string())))
}

/// Rejects a spec that a worker has redacted.
fn reject_redacted(spec: &mut Value) -> Result<(), ApiError> {
    let mut is_whole = true;
    containers(spec, &mut |container| is_whole &= !container.contains_key(HIDDEN));
    let text =
        "this spec came from a worker and lacks the fields listed in ContainerSpec.Hidden: read it from a manager";
    is_whole.ok_or_else(|| ApiError::BadRequest(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use bollard::models::ServiceSpec;

    use super::*;

    fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
        from_value(to_value(bytes)?)
    }

    fn error(text: &str) -> String {
        parse::<ServiceSpec>(text.as_bytes()).unwrap_err().to_string()
    }

    #[test]
    fn malformed_json_error_has_a_position() {
        assert!(error("{\n  \"Name\": ]").contains("line 2 column 11"));
        assert!(error(r#"{"Mode":{"Replicated":{"Replicas":"three"}}}"#).contains("Mode.Replicated.Replicas"));
        let ports = error(r#"{"EndpointSpec":{"Ports":[{},{"Protocol":"ftp"}]}}"#);
        assert!(ports.contains("JSON: EndpointSpec.Ports[1].Protocol: unknown variant `ftp`"), "{ports}");
        assert!(error("[]").contains("JSON: invalid type: sequence, expected struct"));
    }

    #[test]
    fn parses_bodies_like_docker_engine() {
        let read = |text: &str| parse::<ServiceSpec>(text.as_bytes()).unwrap();
        for (sent, meant) in [
            ("", "{}"),
            ("null\n", "{}"),
            (r#"{"Mode":{"global":{}}}"#, r#"{"Mode":{"Global":{}}}"#),
            (r#"{"name":"web","Name":"web","version":3,"Mode":null}"#, r#"{"Name":"web"}"#),
            (r#"{"labels":{"name":"a","NAME":null}}"#, r#"{"Labels":{"name":"a","NAME":""}}"#),
            (
                r#"{"endpointspec":{"PORTS":[{"protocol":"UDP"}]}}"#,
                r#"{"EndpointSpec":{"Ports":[{"Protocol":"udp"}]}}"#,
            ),
        ] {
            assert_eq!(read(sent), serde_json::from_str(meant).unwrap(), "{sent}");
        }
    }

    #[test]
    fn rejects_deeply_nested_json() {
        assert!(error(&"[".repeat(100_000)).contains("malformed JSON"));
    }
}
