//! Test fixtures: connected network namespaces, node certificates, and `sleep` processes that act as tasks.
//!
//! Each fixture releases its namespace or process when it is dropped.

pub(crate) mod host;
pub(crate) mod identity;
pub(crate) mod task;

use std::time::{Duration, Instant};

/// The timeout for [`wait_until`], long enough for a busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_mins(1);

/// Waits until `predicate` is true. On timeout, panics with a description of the condition.
#[track_caller]
pub(crate) fn wait_until(what: &str, mut predicate: impl FnMut() -> bool) -> Duration {
    let begin = Instant::now();
    while !predicate() {
        assert!(begin.elapsed() < DEADLINE, "{what}: not within {DEADLINE:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
    begin.elapsed()
}

/// Runs an asynchronous call of the overlay from a test.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}
