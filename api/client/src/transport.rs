//! Carries requests to a node.

mod socket;

use std::any::Any;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use axum::BoxError;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio::sync::Mutex;

use crate::streams::Connection;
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

/// An upgraded connection of another transport, which carries one request after the other.
pub(crate) struct OneConnection {
    sender: Mutex<http1::SendRequest<Body>>,
    outer: Arc<dyn Transport>,
}

impl OneConnection {
    pub(crate) async fn new(connection: Connection, outer: Arc<dyn Transport>) -> Result<Self> {
        let handshake = http1::handshake(connection.into_inner()).await;
        let (sender, connection) = handshake.map_err(|error| outer.connection_error(error.into()))?;
        // If the connection fails, the next request fails too and reports the error.
        tokio::spawn(connection);
        Ok(Self { sender: Mutex::new(sender), outer })
    }
}

impl Transport for OneConnection {
    fn address(&self) -> String {
        self.outer.address()
    }

    fn send(&self, request: Request) -> BoxFuture<'_, Result<Response>> {
        Box::pin(async move {
            let failed = |error: hyper::Error| self.outer.connection_error(error.into());
            let mut sender = self.sender.lock().await;
            sender.ready().await.map_err(failed)?;
            Ok(sender.send_request(request).await.map_err(failed)?.map(Body::new))
        })
    }
}
