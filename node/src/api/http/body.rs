//! Bodies: JSON within a bound, refused with the place where it stops making sense.

use shoal_api::lenient::read_model;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequest, Request};
use futures::TryStreamExt;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::{ApiError, shown};
use crate::api::swarm::spec::check_whole;

/// Longest JSON body in bytes. The longest is that of a config, in base64.
pub(crate) const JSON_BYTES_MAX: usize = 2 << 20;

/// How long a JSON body may take to arrive.
const ARRIVAL_MAX: Duration = Duration::from_secs(30);

/// A body of JSON. Fields that `T` does not have are ignored, as by Docker's engine.
#[derive(Debug)]
pub(crate) struct Parsed<T>(pub(crate) T);

impl<T, S> FromRequest<S> for Parsed<T>
where
    T: DeserializeOwned,
    S: Sync,
{
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        let read = tokio::time::timeout(ARRIVAL_MAX, read(request.into_body()));
        let bytes = read.await.map_err(|_| ApiError::TooSlow(ARRIVAL_MAX))??;
        parse(&bytes).map(Self)
    }
}

/// Reads a whole body, within the bound.
async fn read(body: Body) -> Result<Vec<u8>, ApiError> {
    let unreadable = |error| ApiError::BadRequest(format!("the request body cannot be read: {error}"));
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

/// Reads away what a refused request still sends, within bounds: a client that cannot finish its request reports a
/// broken connection instead of the answer.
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

/// Parses JSON. No body, or `null`, sets no field.
fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    let malformed = |error: String| ApiError::BadRequest(format!("malformed JSON: {}", shown(&error)));
    let bytes = if matches!(bytes.trim_ascii(), b"" | b"null") { b"{}" } else { bytes };
    let mut given: Value = serde_json::from_slice(bytes).map_err(|error| malformed(error.to_string()))?;
    check_whole(&mut given)?;
    read_model(given).map_err(|error| malformed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use bollard::models::ServiceSpec;

    use super::*;

    fn error(text: &str) -> String {
        parse::<ServiceSpec>(text.as_bytes()).unwrap_err().to_string()
    }

    #[test]
    fn malformed_json_is_refused_with_its_position() {
        assert!(error("{\n  \"Name\": ]").contains("line 2 column 11"));
        assert!(error(r#"{"Mode":{"Replicated":{"Replicas":"three"}}}"#).contains("Mode.Replicated.Replicas"));
        let ports = error(r#"{"EndpointSpec":{"Ports":[{},{"Protocol":"ftp"}]}}"#);
        assert!(ports.contains("JSON: EndpointSpec.Ports[1].Protocol: unknown variant `ftp`"), "{ports}");
        assert!(error("[]").contains("JSON: invalid type: sequence, expected struct"));
    }

    #[test]
    fn bodies_are_read_as_dockers_engine_reads_them() {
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
    fn json_that_is_nested_without_end_is_refused() {
        assert!(error(&"[".repeat(100_000)).contains("malformed JSON"));
    }
}
