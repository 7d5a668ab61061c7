//! Retries container operations that must eventually succeed, with exponential backoff.
//!
//! The container is not forgotten while an operation fails: its task is not reported as finished, or its files stay
//! on disk.

use std::future::Future;
use std::time::Duration;

use shoal_containers::RuntimeError;
use shoal_sys::error_chain::chain;
use tokio_util::sync::CancellationToken;

/// The delay before the second attempt. It doubles after each further attempt.
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_mins(1);

/// Calls `attempt` until it succeeds or the container no longer exists. `action` is a verb for log messages.
///
/// When the node shuts down, this makes one last attempt and returns its result. The next daemon tries again.
pub(super) async fn retry<T, F: Future<Output = Result<T, RuntimeError>>>(
    action: &str,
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
            tracing::warn!(task = id, error = chain(&error), "cannot {action} a container; the next daemon will retry");
            return Err(error);
        }

        let retry_ms = delay.as_millis() as u64;
        tracing::warn!(task = id, error = chain(&error), retry_ms, "cannot {action} a container; retrying");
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

    /// Retries an operation that fails `failures` times. Returns the number of attempts and the result.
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
    async fn failed_removal_is_retried() {
        let (tried, result) = tries(1, &CancellationToken::new()).await;
        assert_eq!((tried, result.is_ok()), (2, true));
    }

    #[tokio::test]
    async fn shutdown_stops_the_retries() {
        let stopping = CancellationToken::new();
        let stops = async {
            tokio::task::yield_now().await;
            stopping.cancel();
        };

        let ((tried, result), ()) = tokio::join!(tries(u32::MAX, &stopping), stops);
        assert_eq!((tried, result.is_ok()), (2, false));
    }
}
