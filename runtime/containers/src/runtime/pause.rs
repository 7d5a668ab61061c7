//! Pauses containers with the cgroup freezer. The shim or a helper does the work, see `shim/freeze.rs`.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::AsyncReadExt;
use tokio::process::{Child, ChildStdin};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::super::protocol::Request;
use super::super::{RuntimeError, bundle};
use super::{Handle, Runtime, ShimCommand, follow, io_error};

/// Time to wait for the exit of a container that could not be paused, in case it was exiting.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The pauses of one container since this daemon started.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pauses {
    is_paused: bool,
    /// The total duration of the pauses that have ended.
    total: Duration,
}

/// Paused containers. They resume when this value is dropped, or when the daemon exits.
#[derive(Debug)]
pub struct Pause {
    /// Closing a pipe resumes its container.
    pipes: Vec<ChildStdin>,
    ends: Vec<(String, JoinHandle<io::Result<()>>)>,
}

impl Pause {
    /// Resumes the containers. Fails if one of them resumed earlier.
    pub async fn resume(self) -> Result<(), RuntimeError> {
        drop(self.pipes);
        for (id, end) in self.ends {
            let held = end.await.unwrap_or_else(|error| Err(io::Error::other(error)));
            held.map_err(io_error(format!("keep container {id} paused")))?;
        }
        Ok(())
    }
}

impl Runtime {
    /// Pauses containers for at most `limit`, and returns once all their processes have stopped. Containers that have
    /// exited are skipped. [`stop`](Self::stop) and [`exec`](Self::exec) wait until a container has resumed.
    pub async fn pause(&self, ids: &[String], limit: Duration) -> Result<Pause, RuntimeError> {
        let mut pause = Pause { pipes: Vec::new(), ends: Vec::new() };
        let mut freezing = Vec::new();
        for handle in ids.iter().filter_map(|id| self.find(id)) {
            while !handle.begin_pause() {
                handle.resumed().await;
            }

            let mut child = spawn(&self.inner.shim, &handle.bundle, limit)
                .inspect_err(|_| handle.end_pause(Duration::ZERO))
                .map_err(io_error(format!("pause container {}", handle.id)))?;
            pause.pipes.extend(child.stdin.take());
            let output = child.stdout.take().expect("standard output is piped");
            let end = tokio::spawn(supervise(self.inner.shim.clone(), Arc::clone(&handle), child));
            freezing.push((handle, output, end));
        }

        for (handle, mut output, end) in freezing {
            if output.read_u8().await.is_ok() {
                pause.ends.push((handle.id.clone(), end));
            } else if timeout(EXIT_TIMEOUT, handle.exited()).await.is_err() {
                let error = end.await.ok().and_then(Result::err).unwrap_or_else(|| io::ErrorKind::Other.into());
                return Err(io_error(format!("pause container {}", handle.id))(error));
            }
        }
        Ok(pause)
    }

    /// Freezes a running container until it is thawed, stopped or killed, even if the daemon exits. Unlike during a
    /// [`pause`](Self::pause), [`exec`](Self::exec) fails instead of waiting.
    pub async fn freeze(&self, id: &str) -> Result<(), RuntimeError> {
        self.set_frozen(id, true).await
    }

    /// Ends a [`freeze`](Self::freeze). Does nothing if the container is not frozen.
    pub async fn thaw(&self, id: &str) -> Result<(), RuntimeError> {
        self.require(id)?;
        if self.is_frozen(id) { self.set_frozen(id, false).await } else { Ok(()) }
    }

    /// Returns `true` while a [`freeze`](Self::freeze) lasts.
    #[must_use]
    pub fn is_frozen(&self, id: &str) -> bool {
        self.find(id).is_some_and(|handle| handle.exit().is_none() && handle.bundle.join(bundle::FROZEN).exists())
    }

    async fn set_frozen(&self, id: &str, is_frozen: bool) -> Result<(), RuntimeError> {
        let handle = self.require(id)?;
        // A pause uses the same freezer, so the two must not overlap.
        while !handle.begin_pause() {
            handle.resumed().await;
        }

        let runtime = self.clone();
        let change = tokio::spawn(async move {
            let changed = runtime.request_done(&handle.id, Request::SetFrozen(is_frozen)).await;
            handle.end_pause(Duration::ZERO);
            changed
        });
        change.await.map_err(io::Error::other).map_err(io_error(format!("pause or resume container {id}")))?
    }

    /// Waits until a container is not paused, and returns the total duration of its pauses.
    pub async fn resumed(&self, id: &str) -> Duration {
        match self.find(id) {
            Some(handle) => handle.resumed().await,
            None => Duration::ZERO,
        }
    }
}

impl Handle {
    pub(super) async fn resumed(&self) -> Duration {
        let mut pauses = self.pauses.subscribe();
        // This cannot fail, because the handle owns the sender.
        pauses.wait_for(|pauses| !pauses.is_paused).await.map_or_default(|pauses| pauses.total)
    }

    /// Marks the container as paused. Returns `false` if it is already paused.
    fn begin_pause(&self) -> bool {
        self.pauses.send_if_modified(|pauses| !std::mem::replace(&mut pauses.is_paused, true))
    }

    fn end_pause(&self, duration: Duration) {
        self.pauses.send_modify(|pauses| *pauses = Pauses { is_paused: false, total: pauses.total + duration });
    }
}

fn spawn(shim: &ShimCommand, bundle: &Path, limit: Duration) -> io::Result<Child> {
    let mut command = follow::command(shim, bundle, Stdio::piped())?;
    command.arg("freeze").arg(limit.as_millis().to_string()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
}

/// Waits for a `freeze` process to exit, and makes sure that its container has resumed.
async fn supervise(shim: ShimCommand, handle: Arc<Handle>, child: Child) -> io::Result<()> {
    let started = Instant::now();
    let output = child.wait_with_output().await;
    thaw_if_paused(&shim, &handle.bundle).await;
    handle.end_pause(started.elapsed());

    let output = output?;
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    let reason = errors.trim().trim_start_matches("shim: ");
    Err(io::Error::other(if reason.is_empty() { output.status.to_string() } else { reason.to_owned() }))
}

/// Resumes a container whose `freeze` process was killed.
pub(super) async fn thaw_if_paused(shim: &ShimCommand, bundle: &Path) {
    if !bundle.join(bundle::PAUSED).exists() {
        return;
    }

    let status = async { follow::command(shim, bundle, Stdio::null())?.arg("thaw").status().await }.await;
    if !status.as_ref().is_ok_and(|status| status.success()) {
        tracing::error!(bundle = %bundle.display(), ?status, "cannot resume a paused container: see its shim.log");
    }
}
