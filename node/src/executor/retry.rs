//! Retries: what must happen to a container happens in the end, however often it fails first.
//!
//! Input: an attempt, and whether the node stops. Output: its result. While it fails, the container is still known:
//! its task has not ended, or its files are not removed.

use std::future::Future;
use std::time::Duration;

use shoal_containers::RuntimeError;
use tokio_util::sync::CancellationToken;

use crate::sys::error_chain::chain;

/// Time before the second attempt; each further one waits twice as long as the one before.
const DELAY_MIN: Duration = Duration::from_secs(1);
/// Longest time between two attempts.
const DELAY_MAX: Duration = Duration::from_secs(60);

/// Tries until it works. When the node stops, it tries once more and returns the error: the next daemon goes on.
/// `doing` says what it does to the container, for the log.
pub(super) async fn retry<T, F: Future<Output = Result<T, RuntimeError>>>(
    doing: &str,
    id: &str,
    stopping: &CancellationToken,
    mut attempt: impl FnMut() -> F,
) -> Result<T, RuntimeError> {
    let mut delay = DELAY_MIN;
    loop {
        let is_last = stopping.is_cancelled();
        let error = match attempt().await {
            Err(error) if !matches!(error, RuntimeError::Missing(_)) => error,
            done => return done,
        };
        if is_last {
            tracing::warn!(task = id, error = chain(&error), "cannot {doing} a container; the next start tries again");
            return Err(error);
        }
        let retry_ms = delay.as_millis() as u64;
        tracing::warn!(task = id, error = chain(&error), retry_ms, "cannot {doing} a container yet");
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = stopping.cancelled() => {}
        }
        delay = (delay * 2).min(DELAY_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails so many times first, and returns how often it was tried.
    async fn tries(failures: u32, stopping: &CancellationToken) -> (u32, Result<(), RuntimeError>) {
        let mut tried = 0;
        let result = retry("remove", "a", stopping, || {
            tried += 1;
            let failed = RuntimeError::Shim { id: "a".to_owned(), reason: "too many open files".to_owned() };
            std::future::ready(if tried > failures { Ok(()) } else { Err(failed) })
        });
        let result = result.await;
        (tried, result)
    }

    #[tokio::test]
    async fn a_container_that_could_not_be_removed_once_is_removed_later() {
        let (tried, result) = tries(1, &CancellationToken::new()).await;
        assert_eq!((tried, result.is_ok()), (2, true));
    }

    #[tokio::test]
    async fn a_node_that_stops_waits_for_no_container_that_cannot_be_removed() {
        let stopping = CancellationToken::new();
        let stops = async {
            tokio::task::yield_now().await;
            stopping.cancel();
        };
        let ((tried, result), ()) = tokio::join!(tries(u32::MAX, &stopping), stops);
        assert_eq!((tried, result.is_ok()), (2, false));
    }
}
