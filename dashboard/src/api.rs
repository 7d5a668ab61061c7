//! Calls the node's API on behalf of a login, so that the dashboard has the same checks and the same audit log as any
//! other client.

use axum::body::{Body, to_bytes};
use axum::http::{Method, Request};
use axum::response::Response;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::Backend;

const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// All errors are messages for the user.
#[derive(Clone, Copy)]
pub(crate) struct Api<'a> {
    pub(crate) backend: &'a dyn Backend,
    pub(crate) user: &'a str,
}

impl Api<'_> {
    pub(crate) async fn get<T: DeserializeOwned>(self, path: &str) -> Result<T, String> {
        parse(&read(self.open(path).await?).await?)
    }

    /// Returns the objects of a response that has one JSON object on each line.
    pub(crate) async fn get_lines<T: DeserializeOwned>(self, path: &str) -> Result<Vec<T>, String> {
        let bytes = read(self.open(path).await?).await?;
        bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).map(parse).collect()
    }

    pub(crate) async fn post<T: DeserializeOwned>(self, path: &str, body: &Value) -> Result<T, String> {
        parse(&read(self.send(Method::POST, path, body.to_string().into()).await?).await?)
    }

    /// Returns a response whose body has not been read yet.
    pub(crate) async fn open(self, path: &str) -> Result<Response, String> {
        self.send(Method::GET, path, Body::empty()).await
    }

    async fn send(self, method: Method, path: &str, body: Body) -> Result<Response, String> {
        let request = Request::builder().method(method).uri(path).body(body).map_err(|error| error.to_string())?;
        let response = self.backend.request(self.user, request).await;
        if response.status().is_success() {
            return Ok(response);
        }

        let error: Value = parse(&read(response).await?)?;
        Err(error["message"].as_str().unwrap_or("the request has failed").to_owned())
    }
}

async fn read(response: Response) -> Result<bytes::Bytes, String> {
    to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await.map_err(|error| error.to_string())
}

fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    serde_json::from_slice(bytes).map_err(|error| format!("invalid response from the node: {error}"))
}
