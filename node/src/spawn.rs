//! Tokio's tasks, in a box: the machinery around a task is compiled once for each type of future.
//!
//! Input: a future, or work that blocks. Output: what waits for its result.

use std::any::Any;

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use tokio::task::{JoinError, JoinHandle};

/// Runs `work` as a task of its own.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(work.boxed())
}

/// Returns `work` as a set of tasks is to be given it.
pub fn boxed(work: impl Future<Output = ()> + Send + 'static) -> BoxFuture<'static, ()> {
    work.boxed()
}

/// Runs `work` on a thread that may block. It begins at once, whether or not its result is waited for.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    tokio::task::spawn_blocking(work).map_ok(|done| *done.downcast().expect("it is what the work returned"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_work_is_done_though_nobody_waits_and_its_panic_is_an_error() {
        let (done, told) = tokio::sync::oneshot::channel();
        drop(spawn_blocking(|| done.send(7)));
        assert_eq!(told.await, Ok(7));
        assert_eq!(spawn_blocking(|| "text").await.unwrap(), "text");
        assert!(spawn_blocking(|| panic!("a bug")).await.is_err_and(|error| error.is_panic()));
    }
}
