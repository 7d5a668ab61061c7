//! Carries requests to a node.

mod socket;

use std::any::Any;
use std::io::ErrorKind;
use std::path::PathBuf;

use axum::BoxError;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;

use crate::{ClientError, Result};
use socket::Socket;

/// A way to reach the API of one node.
pub trait Transport: Any + Send + Sync {
    /// Returns the node's address, for error messages.
    fn address(&self) -> String;

    /// Sends a request, and returns as soon as the headers of the response have arrived.
    fn send(&self, request: Request) -> BoxFuture<'_, Result<Response>>;

    fn connection_error(&self, source: BoxError) -> ClientError {
        ClientError::Connection { address: self.address(), source }
    }
}

/// Sends a request on a new connection. The connection closes at the end of the response, unless it is upgraded.
pub async fn exchange(stream: UnixStream, request: Request) -> hyper::Result<Response> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(Socket(stream))).await?;
    // If the connection fails, the request fails too and reports the error.
    tokio::spawn(connection.with_upgrades());
    Ok(sender.send_request(request).await?.map(Body::new))
}

/// The socket of a node on this machine.
pub(crate) struct UnixSocket(pub(crate) PathBuf);

impl UnixSocket {
    pub(crate) async fn open(&self) -> Result<UnixStream> {
        UnixStream::connect(&self.0).await.map_err(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::ConnectionRefused => ClientError::NotRunning(self.0.clone()),
            ErrorKind::PermissionDenied => ClientError::Permission(self.0.clone()),
            _ => self.connection_error(error.into()),
        })
    }
}

impl Transport for UnixSocket {
    fn address(&self) -> String {
        self.0.display().to_string()
    }

    fn send(&self, request: Request) -> BoxFuture<'_, Result<Response>> {
        Box::pin(async move {
            let stream = self.open().await?;
            exchange(stream, request).await.map_err(|error| self.connection_error(error.into()))
        })
    }
}
