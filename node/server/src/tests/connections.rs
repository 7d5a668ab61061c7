//! Tests the connection limits over a real socket.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::*;
use crate::bind;
use crate::http::connections::{Limits, serve};
use crate::http::socket::ApiSocket;

const TIMEOUT: Duration = Duration::from_secs(10);
const PING: &str = "GET /_ping HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
const EVENTS: &str = "GET /events HTTP/1.1\r\nHost: x\r\n\r\n";

/// An API server with custom limits that runs until the test ends.
struct Api(tempfile::TempDir);

impl Api {
    async fn start(limits: Limits) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket: ApiSocket = bind(&directory.path().join("api")).await.unwrap();
        tokio::spawn(serve(socket, router(TestCluster::new().handle.clone()), limits, std::future::pending()));
        Self(directory)
    }

    async fn send(&self, bytes: &str) -> UnixStream {
        let mut stream = UnixStream::connect(self.0.path().join("api")).await.unwrap();
        stream.write_all(bytes.as_bytes()).await.unwrap();
        stream
    }

    /// Returns the first bytes of the response, or an empty string if the server closes the connection.
    async fn ask(&self, bytes: &str) -> String {
        first(&mut self.send(bytes).await).await
    }
}

async fn first(stream: &mut UnixStream) -> String {
    let mut bytes = vec![0; 4096];
    let length = tokio::time::timeout(TIMEOUT, stream.read(&mut bytes))
        .await
        .expect("timed out waiting for a response")
        .unwrap();
    String::from_utf8_lossy(&bytes[..length]).into_owned()
}

#[tokio::test]
async fn streams_leave_room_for_short_requests() {
    let api = Api::start(Limits { connections: 3, streams: 2, ..Limits::default() }).await;
    let mut streams = [api.send(EVENTS).await, api.send(EVENTS).await];
    for stream in &mut streams {
        assert!(first(stream).await.starts_with("HTTP/1.1 200"));
    }

    let refused = api.ask(EVENTS).await;
    assert!(refused.starts_with("HTTP/1.1 503") && refused.contains("has 2 streams"), "{refused}");
    assert!(api.ask(PING).await.starts_with("HTTP/1.1 200"));

    drop(streams);
    assert!(api.ask(EVENTS).await.starts_with("HTTP/1.1 200"), "a closed stream releases its permit");
}

#[tokio::test]
async fn incomplete_request_times_out() {
    let api = Api::start(Limits { connections: 1, head: Duration::from_millis(200), ..Limits::default() }).await;
    let mut half = api.send("GET /services HTT").await;
    assert!(api.ask(PING).await.starts_with("HTTP/1.1 200"));
    assert!(!first(&mut half).await.contains("200"));
}

#[tokio::test]
async fn excess_connections_get_503() {
    let api = Api::start(Limits { connections: 1, ..Limits::default() }).await;
    let _idle = api.send("").await;
    let refused = api.ask(PING).await;
    assert!(refused.starts_with("HTTP/1.1 503") && refused.contains("has 1 connections"), "{refused}");
}
