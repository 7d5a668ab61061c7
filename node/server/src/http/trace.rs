//! Gives each request a tracing span, and carries the span into the tasks that its handler starts.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use tokio::task::JoinHandle;
use tracing::{Instrument, Span};

use super::error::abbreviate;

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// Handles a request in a `request` span. The query, the headers and the body can hold secrets, and are never logged.
pub(crate) async fn request(request: Request, next: Next) -> Response {
    let span = tracing::debug_span!(
        "request",
        id = NEXT_ID.fetch_add(1, Ordering::Relaxed),
        method = %request.method(),
        path = %abbreviate(request.uri().path()),
    );
    respond(request, next).instrument(span).await
}

async fn respond(request: Request, next: Next) -> Response {
    let started = Instant::now();
    tracing::debug!("request received");

    // The body of a stream continues after this point.
    let response = next.run(request).await;
    tracing::debug!(status = response.status().as_u16(), elapsed = ?started.elapsed(), "request handled");
    response
}

/// Starts a task in the span of the current request.
pub(crate) fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(task.in_current_span())
}

/// Runs blocking work on another thread, in the span of the current request.
pub(crate) fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let span = Span::current();
    tokio::task::spawn_blocking(move || span.in_scope(work))
}
