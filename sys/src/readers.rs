//! Runs the work of read requests apart from the rest of the node. See `docs/internals/architecture.md#read-requests`.
//!
//! Read requests have their own async runtime, so they cannot delay probes, replication or tasks. Their expensive
//! steps also wait for a place in a [`Lane`], so that only a few threads compete with the rest of the node for the
//! processors. Dropping a future of this module cancels its work.

use std::num::NonZero;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::{io, thread};

use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinError, JoinHandle};
use tokio_util::task::AbortOnDropHandle;
use tracing::{Instrument, Span};

static RUNTIME: OnceLock<Handle> = OnceLock::new();

/// Reads and searches the logs of containers and the stored events. Each job must take only a few milliseconds.
pub static LOGS: Lane = Lane::new();
/// Searches the audit log and the log of the proxy.
pub static RECORDS: Lane = Lane::new();
/// Compiles regular expressions, and matches them against names.
pub static PATTERNS: Lane = Lane::new();
/// Computes placements and forecasts.
pub static PLANS: Lane = Lane::new();
/// Measures directories.
pub static SIZES: Lane = Lane::new();

/// Sets the runtime for read requests. Programs other than the daemon use the caller's runtime.
pub fn use_runtime(runtime: Handle) {
    RUNTIME.get_or_init(|| runtime);
}

/// Returns the number of threads of the runtime and of each lane. With two, one slow job does not stop all others.
pub fn threads() -> usize {
    (thread::available_parallelism().map_or(1, NonZero::get) / 2).max(2)
}

fn runtime() -> Handle {
    RUNTIME.get().cloned().unwrap_or_else(Handle::current)
}

/// Starts a task on the readers' runtime. The task must end by itself when its client leaves.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    runtime().spawn(task.in_current_span())
}

/// Runs a task on the readers' runtime. Returns an error if the task panics.
pub async fn run<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> Result<T, JoinError> {
    AbortOnDropHandle::new(spawn(task)).await
}

/// A queue for one kind of blocking work. Each kind has its own lane, so that a hung mount does not stop forecasts.
#[derive(Debug)]
pub struct Lane(LazyLock<Arc<Semaphore>>);

impl Lane {
    const fn new() -> Self {
        Self(LazyLock::new(|| Arc::new(Semaphore::new(threads()))))
    }

    /// Waits for a place. Callers are served in order of arrival.
    pub async fn enter(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.0).acquire_owned().await.expect("a lane is never closed")
    }

    /// Waits for a place, and then runs a job on another thread. Returns an error if the job panics.
    pub async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Caller) -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let place = self.enter().await;
        let caller = Caller::default();
        let _waiting = Waiting(caller.clone());
        let span = Span::current();

        let running = runtime().spawn_blocking(move || {
            // The job keeps its place until it ends, even if its caller has left.
            let _place = place;
            span.in_scope(|| job(&caller))
        });
        running.await
    }

    /// Returns the semaphores for one request that runs its own jobs. Each job must hold a permit of each, in order.
    ///
    /// The first semaphore belongs to the request. A search of 200 logs therefore does not put 200 jobs in front of
    /// the next request.
    pub fn limits_for_request(&self) -> Vec<Arc<Semaphore>> {
        vec![Arc::new(Semaphore::new(threads())), Arc::clone(&self.0)]
    }
}

/// The caller of a job. A long job must check regularly that the caller still waits.
#[derive(Clone, Debug, Default)]
pub struct Caller(Arc<AtomicBool>);

impl Caller {
    pub fn has_left(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns an error if the caller has left.
    pub fn check(&self) -> io::Result<()> {
        if self.has_left() { Err(io::ErrorKind::ConnectionAborted.into()) } else { Ok(()) }
    }
}

/// Marks a caller as gone when it is dropped.
struct Waiting(Caller);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.0.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::time::Duration;

    use tokio::task::JoinSet;
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test]
    async fn jobs_are_limited_and_end_with_their_callers() {
        static LANE: Lane = Lane::new();
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let limit = Duration::from_mins(1);

        let mut callers = JoinSet::new();
        for _ in 0..3 * threads() {
            callers.spawn(run(LANE.run(move |caller| {
                STARTED.fetch_add(1, Ordering::Relaxed);
                let start = std::time::Instant::now();
                while !caller.has_left() && start.elapsed() < 2 * limit {
                    thread::sleep(Duration::from_millis(1));
                }
            })));
        }

        while STARTED.load(Ordering::Relaxed) < threads() {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(50)).await;
        assert_eq!(STARTED.load(Ordering::Relaxed), threads());

        callers.shutdown().await;
        timeout(limit, LANE.run(|_| ())).await.unwrap().unwrap();
    }
}
