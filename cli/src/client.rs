//! A client for the API that a node serves on its Unix socket, on this machine or through SSH.
//!
//! Docker Engine API calls go through bollard where possible. Routes below `/shoal/` and calls with 64-bit version
//! numbers, which bollard cannot express, use a plain HTTP connection.

mod socket;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use axum::body::Body;
use bollard::{BollardRequest, ClientVersion, Docker};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{HeaderName, HeaderValue};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use shoal_api::API_VERSION;
use shoal_api::status::WARNING_HEADER;
use tokio::io::AsyncRead;
use tokio::net::UnixStream;
use tokio_util::io::ReaderStream;

use crate::logins;
use crate::remote::host::SshHost;
use crate::remote::session::Session;
use socket::Socket;

const VERSION: ClientVersion =
    ClientVersion { major_version: API_VERSION.0 as usize, minor_version: API_VERSION.1 as usize };
const JSON: &str = "application/json";
/// Maximum size of a response body. The status of the largest supported cluster is a few megabytes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Size of the read buffer for uploads.
const UPLOAD_CHUNK_BYTES: usize = 256 << 10;
/// Timeout of one bollard call. It is long because loading an image is a single call.
const CALL_TIMEOUT_SECONDS: u64 = 60 * 60;
/// The characters that are percent-encoded in a path segment or a query value.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b':').remove(b',');

/// A client for one running node.
#[derive(Clone, Debug)]
pub struct Client {
    docker: Docker,
    /// The path of the socket. With an SSH session, this is the URL that error messages show.
    socket: PathBuf,
    session: Option<Arc<Session>>,
    /// The user's registry credentials, as the name and value of a header.
    login: Option<(&'static str, HeaderValue)>,
    /// The first warning in the headers of a response, which all clones share.
    warning: Arc<OnceLock<String>>,
}

/// The reason why a request to a node failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("cannot reach a shoal node at {}: is it running? Start a node with `shoal up`", .0.display())]
    NotRunning(PathBuf),
    #[error("no permission to use {}: run the command as root or as a member of the socket's group", .0.display())]
    Permission(PathBuf),
    #[error("the connection to the node at {} failed", socket.display())]
    Connection {
        socket: PathBuf,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The node responded with an HTTP error status and this message.
    #[error("{message}")]
    Rejected { status: u16, message: String },
    #[error("invalid response from the node at {} (compare the versions with `shoal version`)", socket.display())]
    InvalidResponse {
        socket: PathBuf,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl ClientError {
    /// Returns `true` if the node responded with this HTTP status.
    pub fn is_status(&self, wanted: u16) -> bool {
        matches!(self, Self::Rejected { status, .. } if *status == wanted)
    }
}

impl Client {
    /// Creates a client, after checking that a node listens on the socket.
    ///
    /// # Errors
    /// Returns [`ClientError::NotRunning`] or [`ClientError::Permission`] if the socket cannot be reached.
    pub async fn connect(socket: &Path) -> Result<Self, ClientError> {
        UnixStream::connect(socket).await.map_err(|error| connect_error(socket, error))?;

        let docker = Docker::connect_with_unix(&socket.to_string_lossy(), CALL_TIMEOUT_SECONDS, &VERSION);
        let docker = docker.map_err(|error| Self::error_at(socket, error))?;
        Ok(Self { docker, socket: socket.to_owned(), session: None, login: None, warning: Arc::default() })
    }

    /// Creates a client for the node at the other end of an SSH session.
    pub(crate) fn over_ssh(session: Arc<Session>) -> Result<Self, ClientError> {
        let socket = PathBuf::from(session.host.to_string());
        let shared = Arc::clone(&session);
        let transport = move |request| send_over_ssh(Arc::clone(&shared), request);

        let docker =
            Docker::connect_with_custom_transport(transport, Some("http://shoal"), CALL_TIMEOUT_SECONDS, &VERSION);
        let docker = docker.map_err(|error| Self::error_at(&socket, error))?;
        Ok(Self { docker, socket, session: Some(session), login: None, warning: Arc::default() })
    }

    /// Returns the node's host, if the client reaches it through SSH.
    pub(crate) fn ssh_host(&self) -> Option<&SshHost> {
        self.session.as_ref().map(|session| &session.host)
    }

    /// Returns a client that sends the user's credentials for the registry of `image`. If the user has no credentials
    /// for that registry, the node uses its own.
    pub async fn logged_in(&self, image: Option<&str>) -> Self {
        let login = match image {
            Some(image) => logins::header(image).await.map(|value| ("X-Registry-Auth", value)),
            None => None,
        };
        Self { login, ..self.clone() }
    }

    /// Returns a client that sends the user's credentials for all registries, because a build can pull from any.
    pub async fn with_all_logins(&self) -> Self {
        let login = logins::build_header().await.map(|value| ("X-Registry-Config", value));
        Self { login, ..self.clone() }
    }

    /// Returns the node's warning that its responses may be out of date.
    pub(crate) fn warning(&self) -> Option<&str> {
        self.warning.get().map(String::as_str)
    }

    /// Returns the bollard client. Convert its errors with [`Client::error`].
    pub fn docker(&self) -> &Docker {
        &self.docker
    }

    /// Converts an error of the bollard client.
    pub fn error(&self, error: bollard::errors::Error) -> ClientError {
        Self::error_at(&self.socket, error)
    }

    fn error_at(socket: &Path, error: bollard::errors::Error) -> ClientError {
        use bollard::errors::Error;
        let socket = socket.to_owned();
        match error {
            Error::DockerResponseServerError { status_code, message } => {
                ClientError::Rejected { status: status_code, message }
            }
            Error::DockerStreamError { error } => ClientError::Rejected { status: 500, message: error },
            Error::SocketNotFoundError(_) => ClientError::NotRunning(socket),
            Error::JsonDataError { .. } | Error::JsonSerdeError { .. } => {
                ClientError::InvalidResponse { socket, source: error.into() }
            }
            error => ClientError::Connection { socket, source: error.into() },
        }
    }

    /// Sends a GET request and parses the JSON response.
    ///
    /// # Errors
    /// Returns [`ClientError::Rejected`] with the node's message if the node responds with an error status. The other
    /// variants report a failed connection or an invalid response. All request methods below fail in the same ways.
    pub async fn get_json<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        let bytes = self.call(Method::GET, path, Bytes::new()).await?;
        serde_json::from_slice(&bytes).map_err(|error| self.invalid_response(error.into()))
    }

    /// Returns `true` if the node is not in a cluster and is waiting to create or join one.
    pub async fn is_waiting(&self) -> Result<bool, ClientError> {
        Ok(self.get_json::<serde_json::Value>("/info").await?["Swarm"]["LocalNodeState"] == "inactive")
    }

    /// Sends a POST request with a JSON body and parses the JSON response.
    pub async fn post<T: DeserializeOwned>(&self, path: &str, body: &impl serde::Serialize) -> Result<T, ClientError> {
        let body = serde_json::to_vec(body).map_err(|error| self.invalid_response(error.into()))?;
        let bytes = self.call(Method::POST, path, body.into()).await?;
        serde_json::from_slice(&bytes).map_err(|error| self.invalid_response(error.into()))
    }

    /// Sends a POST request with a JSON body and ignores the response body.
    pub async fn post_without_response(&self, path: &str, body: &impl serde::Serialize) -> Result<(), ClientError> {
        let body = serde_json::to_vec(body).map_err(|error| self.invalid_response(error.into()))?;
        self.call(Method::POST, path, body.into()).await.map(drop)
    }

    /// Sends a PUT request whose body is streamed from `source`.
    pub async fn upload(&self, path: &str, source: impl AsyncRead + Send + 'static) -> Result<(), ClientError> {
        let body = Body::from_stream(ReaderStream::with_capacity(source, UPLOAD_CHUNK_BYTES));
        self.send_archive(Method::PUT, path, body).await.map(drop)
    }

    /// Sends a request whose body is a tar archive, and returns the response.
    pub async fn send_archive(
        &self,
        method: Method,
        path: &str,
        body: Body,
    ) -> Result<Response<Incoming>, ClientError> {
        let response = self.send(method, path, body, &[(header::CONTENT_TYPE, "application/x-tar")]).await?;
        if response.status().is_success() { Ok(response) } else { Err(self.read_error(response).await) }
    }

    /// Sends a DELETE request and parses the JSON response.
    pub async fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        let bytes = self.call(Method::DELETE, path, Bytes::new()).await?;
        serde_json::from_slice(&bytes).map_err(|error| self.invalid_response(error.into()))
    }

    /// Sends a GET request and returns the response, so that the caller can stream its body.
    pub async fn open(&self, path: &str) -> Result<Response<Incoming>, ClientError> {
        self.open_with(Method::GET, path).await
    }

    /// Like [`Client::open`], but with any method.
    pub async fn open_with(&self, method: Method, path: &str) -> Result<Response<Incoming>, ClientError> {
        let response = self.send(method, path, Body::empty(), &[]).await?;
        if response.status().is_success() {
            return Ok(response);
        }
        Err(self.read_error(response).await)
    }

    /// Sends a POST request with a JSON body and upgrades the connection to a raw two-way stream.
    pub async fn hijack(&self, path: &str, body: &impl serde::Serialize) -> Result<TokioIo<Upgraded>, ClientError> {
        let body = serde_json::to_vec(body).map_err(|error| self.invalid_response(error.into()))?;
        self.upgrade(path, body.into()).await
    }

    /// Like [`Client::hijack`], but without a request body.
    pub async fn attach(&self, path: &str) -> Result<TokioIo<Upgraded>, ClientError> {
        self.upgrade(path, Body::empty()).await
    }

    async fn upgrade(&self, path: &str, body: Body) -> Result<TokioIo<Upgraded>, ClientError> {
        let headers = [(header::CONTENT_TYPE, JSON), (header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")];
        let mut response = self.send(Method::POST, path, body, &headers).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(self.read_error(response).await);
        }

        let upgraded = hyper::upgrade::on(&mut response).await;
        upgraded.map(TokioIo::new).map_err(|error| self.invalid_response(error.into()))
    }

    /// Sends a DELETE request and ignores the response body.
    pub async fn delete_without_response(&self, path: &str) -> Result<(), ClientError> {
        self.call(Method::DELETE, path, Bytes::new()).await.map(drop)
    }

    async fn call(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, ClientError> {
        let response = self.send(method, path, body.into(), &[(header::CONTENT_TYPE, JSON)]).await?;
        if let Some(warning) = response.headers().get(WARNING_HEADER).and_then(|value| value.to_str().ok()) {
            self.warning.get_or_init(|| warning.to_owned());
        }
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        let bytes = body.map_err(|error| self.invalid_response(error))?.to_bytes();
        if status.is_success() { Ok(bytes) } else { Err(rejected(status, &bytes)) }
    }

    /// Sends a request on a new connection. The connection closes at the end of the response, unless it is upgraded.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Body,
        headers: &[(HeaderName, &str)],
    ) -> Result<Response<Incoming>, ClientError> {
        let connection_error =
            |error: hyper::Error| ClientError::Connection { socket: self.socket.clone(), source: error.into() };
        let stream = Socket(self.open_stream().await?);
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(connection_error)?;
        // If the connection fails, the request fails too and reports the error.
        tokio::spawn(connection.with_upgrades());

        let mut request = Request::builder().method(method).uri(path).header(header::HOST, "shoal");
        if let Some((name, value)) = &self.login {
            request = request.header(*name, value);
        }
        for (name, value) in headers {
            request = request.header(name, *value);
        }

        let request = request.body(body).map_err(|error| self.invalid_response(error.into()))?;
        sender.send_request(request).await.map_err(connection_error)
    }

    async fn open_stream(&self) -> Result<UnixStream, ClientError> {
        let Some(session) = &self.session else {
            return UnixStream::connect(&self.socket).await.map_err(|error| connect_error(&self.socket, error));
        };
        let opened = session.open().await;
        opened.map_err(|error| ClientError::Connection { socket: self.socket.clone(), source: error.into() })
    }

    async fn read_error(&self, response: Response<Incoming>) -> ClientError {
        let status = response.status();
        match Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await {
            Ok(body) => rejected(status, &body.to_bytes()),
            Err(error) => self.invalid_response(error),
        }
    }

    fn invalid_response(&self, source: Box<dyn std::error::Error + Send + Sync>) -> ClientError {
        ClientError::InvalidResponse { socket: self.socket.clone(), source }
    }
}

/// Sends one of bollard's requests on a new connection of an SSH session.
async fn send_over_ssh(
    session: Arc<Session>,
    mut request: BollardRequest,
) -> Result<Response<Incoming>, bollard::errors::Error> {
    if let Some(path) = request.uri().path_and_query().cloned() {
        *request.uri_mut() = path.into();
    }
    request.headers_mut().insert(header::HOST, HeaderValue::from_static("shoal"));

    let stream = session.open().await.map_err(io::Error::other)?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection.with_upgrades());
    Ok(sender.send_request(request).await?)
}

/// Percent-encodes text for use as a path segment or a query value.
pub fn encoded(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

fn rejected(status: StatusCode, body: &[u8]) -> ClientError {
    let parsed: Option<bollard::models::ErrorResponse> = serde_json::from_slice(body).ok();
    let message = parsed.map_or_else(|| format!("the node responded with status {status}"), |error| error.message);
    ClientError::Rejected { status: status.as_u16(), message }
}

fn connect_error(socket: &Path, error: io::Error) -> ClientError {
    let socket = socket.to_owned();
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => ClientError::NotRunning(socket),
        io::ErrorKind::PermissionDenied => ClientError::Permission(socket),
        _ => ClientError::Connection { socket, source: error.into() },
    }
}
