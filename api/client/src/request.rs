//! Builds and sends a request, and decodes its response. Every endpoint uses this code.

use std::fmt::Display;

use axum::BoxError;
use axum::body::{Body, to_bytes};
use axum::http::request::Builder;
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use bytes::Bytes;
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST, HeaderValue, SERVER, UPGRADE};
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_api::lenient::read_model;
use shoal_api::preview::{DRY_LOOKUP_HEADER, Preview};
use shoal_api::release::{self, PREVIOUS_VERSION};
use shoal_api::services::{NO_RESOLVE_IMAGE_HEADER, PORT_ADDRESSES_HEADER};
use shoal_api::status::WARNING_HEADER;
use shoal_api::versions::DEPLOYMENT_HEADER;

use crate::options::Filters;
use crate::streams::{self, Connection, Messages};
use crate::{Client, ClientError, Credentials, Result};

/// Maximum size of a response body. The status of the largest supported cluster is a few megabytes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b':').remove(b',');

/// Percent-encodes text for use as a path segment or a query value.
pub fn encoded(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

impl Client {
    /// Starts a request. Each segment of the path is encoded, so a name cannot select another endpoint.
    pub(crate) fn request(&self, method: Method, path: &[&str]) -> Request<'_> {
        let mut uri = String::new();
        for segment in path {
            uri.push('/');
            uri.push_str(&encoded(segment));
        }
        let mut head = Builder::new().method(method).header(HOST, "shoal").header(PORT_ADDRESSES_HEADER, "1");
        if let Some(deployment) = &self.deployment {
            head = head.header(DEPLOYMENT_HEADER, deployment);
        }
        if !self.resolves_images {
            head = head.header(NO_RESOLVE_IMAGE_HEADER, "1");
        }
        if !self.records_images {
            head = head.header(DRY_LOOKUP_HEADER, "1");
        }
        Request { client: self, uri, head, body: Body::empty(), error: None }
    }

    pub(crate) fn get(&self, path: &[&str]) -> Request<'_> {
        self.request(Method::GET, path)
    }

    pub(crate) fn post(&self, path: &[&str]) -> Request<'_> {
        self.request(Method::POST, path)
    }

    pub(crate) fn delete(&self, path: &[&str]) -> Request<'_> {
        self.request(Method::DELETE, path)
    }

    pub(crate) fn invalid_response(&self, source: impl Into<BoxError>) -> ClientError {
        ClientError::InvalidResponse { address: self.transport.address(), source: source.into() }
    }

    pub(crate) fn keep_warning(&self, response: &Response) {
        let server = response.headers().get(SERVER).and_then(|value| value.to_str().ok());
        if let Some(version) = server.and_then(|server| server.strip_prefix("shoal/"))
            && release::is_unsupported(version)
        {
            self.warning.get_or_init(|| {
                format!(
                    "this client needs a node with {PREVIOUS_VERSION} or later, but the response came from {version}, \
                     which may ignore options: use the client of that release, or see `shoal upgrade`"
                )
            });
        }

        if let Some(warning) = response.headers().get(WARNING_HEADER).and_then(|value| value.to_str().ok()) {
            self.warning.get_or_init(|| warning.to_owned());
        }
    }

    async fn read(&self, response: Response) -> Result<Bytes> {
        self.keep_warning(&response);
        to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await.map_err(|error| self.invalid_response(error))
    }
}

pub(crate) struct Request<'a> {
    client: &'a Client,
    uri: String,
    head: Builder,
    body: Body,
    /// The reason why a value could not be serialized. Sending the request returns it.
    error: Option<serde_json::Error>,
}

impl Request<'_> {
    pub(crate) fn query(mut self, name: &str, value: impl Display) -> Self {
        let separator = if self.uri.contains('?') { '&' } else { '?' };
        self.uri += &format!("{separator}{name}={}", encoded(&value.to_string()));
        self
    }

    /// Adds a parameter once for each value of a list or an `Option`.
    pub(crate) fn query_each(mut self, name: &str, values: impl IntoIterator<Item = impl Display>) -> Self {
        for value in values {
            self = self.query(name, value);
        }
        self
    }

    pub(crate) fn query_json(mut self, name: &str, value: &impl Serialize) -> Self {
        let text = self.serialize(value);
        self.query(name, text)
    }

    pub(crate) fn filters(self, filters: &Filters) -> Self {
        if filters.is_empty() { self } else { self.query_json("filters", filters) }
    }

    pub(crate) fn json(mut self, body: &impl Serialize) -> Self {
        let body = self.serialize(body).into();
        Self { head: self.head.header(CONTENT_TYPE, "application/json"), body, ..self }
    }

    pub(crate) fn archive(self, body: Body) -> Self {
        Self { head: self.head.header(CONTENT_TYPE, "application/x-tar"), body, ..self }
    }

    /// Sends the request and discards the response body.
    pub(crate) async fn send(self) -> Result<()> {
        self.client.read(self.open().await?).await.map(drop)
    }

    /// Sends the request and parses the JSON response.
    pub(crate) async fn parse<T: DeserializeOwned>(self) -> Result<T> {
        let client = self.client;
        let bytes = client.read(self.open().await?).await?;
        serde_json::from_slice(&bytes).map_err(|error| client.invalid_response(error))
    }

    /// Runs this `POST` request on a copy of the node's state. A preview has its own path, so that a release without
    /// previews cannot apply the request.
    pub(crate) async fn previewed(mut self) -> Result<Preview> {
        self.uri.insert_str(0, "/shoal/preview");
        self.parse().await
    }

    /// Like [`Self::parse`], but accepts field names in any case, and `null` for any field.
    pub(crate) async fn parse_lenient<T: DeserializeOwned>(self) -> Result<T> {
        let client = self.client;
        read_model(self.parse().await?).map_err(|error| client.invalid_response(error))
    }

    /// Sends a request whose response has one JSON message on each line.
    pub(crate) async fn messages<T: DeserializeOwned + Send + 'static>(self) -> Result<Messages<T>> {
        Ok(streams::messages(self.client.clone(), self.open().await?))
    }

    /// Sends the request and upgrades the connection to a raw two-way stream.
    pub(crate) async fn upgrade(mut self) -> Result<Connection> {
        let client = self.client;
        self.head = self.head.header(CONNECTION, "Upgrade").header(UPGRADE, "tcp");
        let mut response = self.exchange(|status| *status == StatusCode::SWITCHING_PROTOCOLS).await?;
        hyper::upgrade::on(&mut response).await.map(TokioIo::new).map_err(|error| client.invalid_response(error))
    }

    /// Sends the request, and returns a response whose body has not been read yet.
    pub(crate) async fn open(self) -> Result<Response> {
        // Status 304 means that a container is already in the requested state.
        self.exchange(|status| status.is_success() || *status == StatusCode::NOT_MODIFIED).await
    }

    async fn exchange(self, is_expected: fn(&StatusCode) -> bool) -> Result<Response> {
        let client = self.client;
        let request = self.build().map_err(ClientError::InvalidRequest)?;
        let uri = request.uri().clone();
        let response = client.transport.send(request).await?;

        let status = response.status();
        if is_expected(&status) {
            return Ok(response);
        }
        Err(ClientError::rejected(uri.path(), status, &client.read(response).await?))
    }

    fn build(self) -> std::result::Result<hyper::Request<Body>, BoxError> {
        if let Some(error) = self.error {
            return Err(error.into());
        }

        let mut head = self.head.uri(self.uri);
        if let Some(credentials) = self.client.credentials.as_deref() {
            let (name, json) = match credentials {
                Credentials::Registry(login) => ("X-Registry-Auth", serde_json::to_vec(login)?),
                Credentials::AllRegistries(logins) => ("X-Registry-Config", serde_json::to_vec(logins)?),
            };
            let mut value = HeaderValue::try_from(URL_SAFE.encode(json))?;
            value.set_sensitive(true);
            head = head.header(name, value);
        }
        Ok(head.body(self.body)?)
    }

    fn serialize(&mut self, value: &impl Serialize) -> String {
        match serde_json::to_string(value) {
            Ok(text) => text,
            Err(error) => {
                self.error = Some(error);
                String::new()
            }
        }
    }
}
