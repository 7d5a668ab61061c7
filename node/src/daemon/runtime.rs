//! Creates the daemon's async runtimes: one for membership, one for read requests, and one for everything else.
//!
//! The membership runtime runs only the transport and the driver, which never touch a file on its threads. A hung disk
//! can therefore block all other threads without making the node look dead.
//!
//! A runtime must also keep working while one of its tasks is blocked in the kernel.
//! Only one idle worker waits for sockets and timers. If that worker wakes up and runs a task that blocks, the other
//! workers keep sleeping, and no socket or timer is served. On a busy host, almost any system call can block for
//! seconds, which is long enough for the other nodes to declare this node down.

use std::io;
use std::num::NonZero;
use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use shoal_sys::readers;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;

/// A host with one core also needs a worker that can take over.
const WORKERS_MIN: usize = 2;
/// The longest time for which a blocked task delays the other tasks. It is well below the suspicion timeout.
const WAKE_INTERVAL: Duration = Duration::from_secs(1);

static MEMBERSHIP: OnceLock<Handle> = OnceLock::new();

pub(super) struct Runtimes {
    main: Runtime,
    membership: Runtime,
    readers: Runtime,
}

impl Runtimes {
    pub(super) fn block_on<F: Future>(&self, work: F) -> F::Output {
        self.main.block_on(work)
    }

    pub(super) fn shutdown_background(self) {
        // Read requests use sockets of the main runtime, so they end first.
        self.readers.shutdown_background();
        self.main.shutdown_background();
        self.membership.shutdown_background();
    }
}

pub(super) fn build() -> io::Result<Runtimes> {
    let main = with_watchdog(thread::available_parallelism().map_or(1, NonZero::get), "shoal-main")?;
    let membership = with_watchdog(readers::threads(), "shoal-member")?;
    MEMBERSHIP.get_or_init(|| membership.handle().clone());

    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(readers::threads()).thread_name("shoal-reader").enable_all().build()?;
    readers::use_runtime(runtime.handle().clone());
    Ok(Runtimes { main, membership, readers: runtime })
}

/// Calls a function whose tasks, sockets and timers belong to the membership runtime.
pub(super) fn for_membership<T>(start: impl FnOnce() -> T) -> T {
    let _entered = MEMBERSHIP.get().map(Handle::enter);
    start()
}

fn with_watchdog(workers: usize, name: &str) -> io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(workers.max(WORKERS_MIN)).thread_name(name).enable_all().build()?;
    start_watchdog(&runtime)?;
    Ok(runtime)
}

/// Wakes a sleeping worker regularly, until the runtime shuts down. That worker then waits for sockets and timers.
fn start_watchdog(runtime: &Runtime) -> io::Result<()> {
    let (sender, mut receiver) = mpsc::channel(1);
    runtime.spawn(async move { while receiver.recv().await.is_some() {} });

    thread::Builder::new().name("shoal-watchdog".to_owned()).spawn(move || {
        while sender.blocking_send(()).is_ok() {
            thread::sleep(WAKE_INTERVAL);
        }
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[test]
    fn blocked_task_does_not_stop_timers() {
        let runtime = with_watchdog(1, "test").unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();

        let blocked = runtime.spawn(async move {
            sleep(Duration::from_millis(200)).await;
            receiver.recv_timeout(10 * WAKE_INTERVAL)
        });
        runtime.spawn(async move {
            sleep(Duration::from_millis(500)).await;
            sender.send(())
        });

        assert_eq!(runtime.block_on(blocked).unwrap(), Ok(()));
    }
}
