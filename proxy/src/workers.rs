//! The threads that serve connections.
//!
//! Each thread has its own runtime and its own connections to tasks, so a request never has to wake another thread.

use std::cell::Cell;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

thread_local! {
    static INDEX: Cell<usize> = const { Cell::new(0) };
}

/// Returns the number of the worker that runs the caller.
pub(crate) fn index() -> usize {
    INDEX.get()
}

/// Dropping this value ends the threads and closes their connections.
pub(crate) struct Workers {
    pub(crate) handles: Vec<Handle>,
    _stop: DropGuard,
}

impl Workers {
    pub(crate) fn start(count: usize) -> io::Result<Self> {
        let stop = CancellationToken::new();
        let mut workers = Self { handles: Vec::new(), _stop: stop.clone().drop_guard() };

        for index in 0..count.max(1) {
            let runtime = Builder::new_current_thread().enable_io().enable_time().build()?;
            workers.handles.push(runtime.handle().clone());

            let stop = stop.clone();
            std::thread::Builder::new().name("shoal-https".to_owned()).spawn(move || {
                INDEX.set(index);
                runtime.block_on(stop.cancelled());
            })?;
        }
        Ok(workers)
    }
}

/// Returns the items of a list in turn.
#[derive(Debug, Default)]
pub(crate) struct Rotation(AtomicUsize);

impl Rotation {
    /// Returns all items, starting one position later than the previous call.
    pub(crate) fn next<'a, T>(&self, items: &'a [T]) -> impl Iterator<Item = &'a T> + use<'a, T> {
        let start = self.0.fetch_add(1, Ordering::Relaxed) % items.len().max(1);
        items[start..].iter().chain(&items[..start])
    }
}
