//! Handles read requests on the readers' runtime, and limits the memory of responses that clients have not read yet.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::{Body, HttpBody, to_bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use shoal_sys::readers;
use tokio::sync::Semaphore;

use super::error::ApiError;

/// The limit on the total size of the large responses that wait for the clients of one socket.
const UNSENT_BYTES_MAX: u32 = 256 << 20;
/// Smaller responses are limited only by the number of connections.
const LARGE_BYTES_MIN: u64 = 128 << 10;
const PIECE_BYTES: usize = 64 << 10;

/// The read requests of one socket.
#[derive(Clone, Debug)]
pub(crate) struct Reads {
    unsent_bytes: Arc<Semaphore>,
    unsent_bytes_max: u32,
}

impl Default for Reads {
    fn default() -> Self {
        Self::with_limit(UNSENT_BYTES_MAX)
    }
}

impl Reads {
    fn with_limit(unsent_bytes_max: u32) -> Self {
        Self { unsent_bytes: Arc::new(Semaphore::new(unsent_bytes_max as usize)), unsent_bytes_max }
    }

    /// Runs a handler. The connection drops this future when its client leaves, which cancels the handler.
    pub(crate) async fn handle(self, handler: impl Future<Output = Response> + Send + 'static) -> Response {
        let handled = readers::run(async move { self.count(handler.await).await }).await;
        handled.unwrap_or_else(|error| Err(ApiError::internal(&error))).into_response()
    }

    async fn count(&self, response: Response) -> Result<Response, ApiError> {
        // A stream has no exact size. It is produced only as fast as its client reads.
        let size = response.body().size_hint().exact().unwrap_or(0);
        if size < LARGE_BYTES_MIN {
            return Ok(response);
        }

        // A response that is larger than the limit is sent if it is the only one.
        let share = u32::try_from(size).unwrap_or(u32::MAX).min(self.unsent_bytes_max);
        let permit = Arc::clone(&self.unsent_bytes).try_acquire_many_owned(share).map_err(|_| {
            ApiError::Busy(format!(
                "{} MiB of responses are waiting for other clients, which is the limit: try again, or use another node",
                self.unsent_bytes_max >> 20
            ))
        })?;

        let (mut head, body) = response.into_parts();
        let bytes = to_bytes(body, usize::MAX).await.map_err(|error| ApiError::internal(&error))?;
        head.headers.insert(header::CONTENT_LENGTH, bytes.len().into());

        // The connection would copy a single piece into its own buffer, and drop the permit at once.
        let pieces = stream::iter((0..bytes.len()).step_by(PIECE_BYTES)).map(move |start| {
            let _held = &permit;
            Ok::<_, Infallible>(bytes.slice(start..bytes.len().min(start + PIECE_BYTES)))
        });
        Ok(Response::from_parts(head, Body::from_stream(pieces)))
    }
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;

    use super::*;

    #[tokio::test]
    async fn unread_responses_are_limited() {
        let reads = Reads::with_limit(1 << 20);
        let get = |size: usize| reads.clone().handle(async move { vec![0_u8; size].into_response() });

        let unread = get((2 << 20) + 1).await;
        assert_eq!(get(1 << 19).await.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(get(1 << 10).await.status(), StatusCode::OK);

        assert_eq!(to_bytes(unread.into_body(), usize::MAX).await.unwrap().len(), (2 << 20) + 1);
        assert_eq!(get(1 << 19).await.status(), StatusCode::OK);
    }
}
