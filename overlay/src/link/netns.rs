//! Runs code inside another network namespace.
//!
//! Each job gets a short-lived thread that enters the namespace, so the runtime's worker threads never change theirs.

use std::fs::File;
use std::future::Future;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::thread;

use nix::sched::{CloneFlags, setns, unshare};
use tokio::runtime;
use tokio::sync::oneshot;

use crate::link::netlink::LinkError;

/// An open handle to the network namespace of a process.
#[derive(Debug)]
pub(crate) struct Namespace {
    file: File,
    pub(crate) pid: i32,
}

impl Namespace {
    /// Opens the network namespace of process `pid`. Returns an error if it is the node's own namespace.
    pub(crate) fn of_process(pid: i32) -> Result<Self, LinkError> {
        let failed = |source| LinkError::Namespace { pid, source };
        let file = File::open(format!("/proc/{pid}/ns/net")).map_err(failed)?;
        let own = File::open("/proc/thread-self/ns/net").and_then(|own| own.metadata()).map_err(failed)?;
        let theirs = file.metadata().map_err(failed)?;
        if (own.dev(), own.ino()) == (theirs.dev(), theirs.ino()) {
            return Err(LinkError::OwnNamespace { pid });
        }
        Ok(Self { file, pid })
    }

    /// Opens the network namespace of the calling thread.
    pub(crate) fn own() -> Result<Self, LinkError> {
        let pid = std::process::id() as i32;
        let file = File::open("/proc/thread-self/ns/net").map_err(|source| LinkError::Namespace { pid, source })?;
        Ok(Self { file, pid })
    }

    /// Creates an empty network namespace, which exists until it is dropped.
    pub(crate) async fn create() -> Result<Self, LinkError> {
        let own = Self::own()?;
        let pid = own.pid;
        own.run(move || async move {
            unshare(CloneFlags::CLONE_NEWNET).map_err(|error| LinkError::Namespace { pid, source: error.into() })?;
            Self::own()
        })
        .await
    }

    /// Returns a number that no other existing namespace has.
    pub(crate) fn inode(&self) -> Result<u64, LinkError> {
        let metadata = self.file.metadata().map_err(|source| LinkError::Namespace { pid: self.pid, source })?;
        Ok(metadata.ino())
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Runs `work` on a thread inside this namespace and returns its result.
    pub(crate) async fn run<T, F, W>(&self, work: W) -> Result<T, LinkError>
    where
        W: FnOnce() -> F + Send + 'static,
        F: Future<Output = Result<T, LinkError>>,
        T: Send + 'static,
    {
        let pid = self.pid;
        let failed = move |source| LinkError::Namespace { pid, source };
        let file = self.file.try_clone().map_err(failed)?;

        let (send, receive) = oneshot::channel();
        thread::Builder::new()
            .name("shoal-netns".to_owned())
            .spawn(move || {
                let result = enter(&file).map_err(failed).and_then(|runtime| runtime.block_on(work()));
                // The receiver is gone only if the caller was cancelled.
                let _ = send.send(result);
            })
            .map_err(failed)?;
        receive.await.map_err(|_| failed(io::Error::other("the work inside the namespace panicked")))?
    }
}

fn enter(namespace: &File) -> io::Result<runtime::Runtime> {
    setns(namespace.as_fd(), CloneFlags::CLONE_NEWNET)?;
    runtime::Builder::new_current_thread().enable_io().build()
}
