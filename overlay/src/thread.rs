//! Threads that run their own small async runtime and report whether they started.
//!
//! Each runtime is created and dropped on its own thread, because dropping a runtime inside another runtime panics.

use std::future::Future;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use shoal_sys::supervisor::supervised;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime;

use crate::OverlayError;

/// Reports once that a new thread has started, or why it could not.
pub(crate) struct Ready(mpsc::Sender<Result<(), OverlayError>>);

/// Joins a thread when dropped.
#[derive(Debug)]
pub(crate) struct JoinOnDrop(Option<JoinHandle<()>>);

impl Ready {
    pub(crate) fn report(self, result: Result<(), OverlayError>) {
        // The caller of `start` is waiting for this result, so the receiver exists.
        let _ = self.0.send(result);
    }
}

impl Drop for JoinOnDrop {
    fn drop(&mut self) {
        if let Some(thread) = self.0.take() {
            // If the thread panicked, the panic has already been printed.
            let _ = thread.join();
        }
    }
}

/// Starts a thread in the current network namespace and waits until it reports that it is ready.
pub(crate) fn start<W, F>(name: &'static str, work: W) -> Result<JoinOnDrop, OverlayError>
where
    W: FnOnce(Ready) -> F + Send + 'static,
    F: Future<Output = ()>,
{
    let (ready, started) = mpsc::channel();
    let thread = thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || match runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(supervised(name, async move { work(Ready(ready)).await })),
            Err(error) => Ready(ready).report(Err(OverlayError::Thread(error))),
        })
        .map_err(OverlayError::Thread)?;
    let handle = JoinOnDrop(Some(thread));

    let ended = || OverlayError::Thread(io::Error::other("the thread ended before it was ready"));
    started.recv().unwrap_or_else(|_| Err(ended()))?;
    Ok(handle)
}

/// Registers a duplicate of `file` for read readiness with this thread's runtime.
pub(crate) fn watch(file: impl AsFd) -> io::Result<AsyncFd<OwnedFd>> {
    let file = file.as_fd().try_clone_to_owned()?;
    #[expect(unsafe_code, reason = "tokio leaves it to the caller that the descriptor does not change")]
    // SAFETY: an `OwnedFd` is the same descriptor each time, which stays open as long as the `AsyncFd` owns it.
    Ok(unsafe { AsyncFd::register_with_interest(file, Interest::READABLE) }?)
}
