//! Tokio's tasks, in a box: the machinery around a task is compiled once for each type of future.
//!
//! Input: a future. Output: the handle of its task.

use futures::FutureExt;
use tokio::task::JoinHandle;

/// Runs `work` as a task of its own.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(work.boxed())
}
