//! Ends the daemon when one of its background loops fails.
//!
//! A node that has lost a loop would keep gossiping and look healthy. Exiting is safe: the containers keep running,
//! the service manager starts a new daemon, and that daemon adopts them. Work for one request or one connection is not
//! supervised, so that bad input cannot stop a node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinHandle;

/// A loop also ends when the driver fails. The daemon has this much time to report that cause instead.
const REPORT_DELAY: Duration = Duration::from_secs(1);

static IS_ENABLED: AtomicBool = AtomicBool::new(false);
static IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// Makes failed loops end this process. Programs other than the daemon only log them.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

/// Allows permanent loops to end, because the node is shutting down.
pub fn begin_shutdown() {
    IS_STOPPING.store(true, Ordering::Relaxed);
}

/// Starts a loop that must run until the node shuts down.
pub fn spawn_permanent(name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
    let work = supervised(name, work);
    tokio::spawn(async move {
        work.await;
        tokio::time::sleep(REPORT_DELAY).await;
        if !IS_STOPPING.load(Ordering::Relaxed) {
            fail(name, "ended");
        }
    });
}

/// Starts a loop that may finish or be cancelled together with its owner, but must not panic.
pub fn spawn<T: Send + 'static>(name: &'static str, work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(supervised(name, work))
}

/// Like [`spawn`], for a loop that the caller starts.
pub fn supervised<F: Future>(name: &'static str, work: F) -> impl Future<Output = F::Output> {
    let work = Box::pin(work);
    async move {
        let _guard = PanicGuard::new(name);
        work.await
    }
}

/// Like [`spawn`], for a loop that blocks.
pub fn spawn_thread(name: &'static str, work: impl FnOnce() + Send + 'static) {
    std::thread::spawn(move || {
        let _guard = PanicGuard::new(name);
        work();
    });
}

/// Reports a failure if it is dropped by a panic.
struct PanicGuard(&'static str);

impl PanicGuard {
    fn new(name: &'static str) -> Self {
        let guard = Self(name);
        tracing::debug!(name, "started a background loop");

        // The tests on real nodes make each loop panic. Release builds ignore the variable.
        if cfg!(debug_assertions) && std::env::var_os("SHOAL_TEST_PANIC").is_some_and(|wanted| wanted == name) {
            panic!("injected panic");
        }
        guard
    }
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            fail(self.0, "panicked");
        }
    }
}

fn fail(name: &str, outcome: &str) {
    tracing::error!(
        "the background loop \"{name}\" {outcome}, which is a bug in shoal; the daemon is exiting, but its containers \
         keep running: start it again, and report this log"
    );
    if IS_ENABLED.load(Ordering::Relaxed) {
        // Destructors could wait for the failed loop, or take the network from the containers.
        std::process::exit(1);
    }
}
