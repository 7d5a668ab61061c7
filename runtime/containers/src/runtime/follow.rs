//! Starts the shim for a new bundle, and watches the shim until it exits.
//!
//! When the shim has exited and the container's cgroup is empty, its [`Handle`] changes to the exited state. The
//! [`Exit`] comes from the shim's `exit.json`. If that file is missing, the exit reports that the shim was killed.
//!
//! Writes to a bundle use `block_in_place`, so that a stalled disk does not take the daemon's worker threads.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::process::Command;
use tokio::sync::{Semaphore, watch};
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use super::super::protocol::{Assignment, Greeting};
use super::super::shim::now_ms;
use super::super::{ContainerSpec, Exit, RuntimeError, StartError, bundle};
use super::connection::{self, ShimConnection};
use super::spawner::{self, ShimProcess};
use super::throttle::throttled;
use super::{Handle, Phase, REPLY_TIMEOUT, Runtime, ShimCommand, io_error, start_error};

/// Limits concurrent cleanups. Each cleanup is a process, and a reboot can leave a thousand bundles to clean up.
static SWEEPS: Semaphore = Semaphore::const_new(4);

/// The time between two cleanups of a container whose processes cannot be killed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

impl Runtime {
    /// Records on disk that a container's exit does not need to be reported, because it was requested or has already
    /// been reported. The shim records the same when it stops a container whose lease has expired. This blocks.
    pub fn acknowledge_exit(&self, id: &str) -> Result<(), RuntimeError> {
        let path = self.require(id)?.bundle.join(bundle::ACKNOWLEDGED);
        File::create(path).map_err(io_error(format!("acknowledge the exit of container {id}")))?;
        Ok(())
    }

    /// Stores the caller's interpretation of a container's exit with the container.
    pub fn record_outcome<T: serde::Serialize>(&self, id: &str, outcome: &T) -> Result<(), RuntimeError> {
        let handle = self.require(id)?;
        let written = block_in_place(|| bundle::write(&handle.bundle, bundle::OUTCOME, outcome));
        written.map_err(io_error(format!("record the outcome of container {id}")))
    }

    /// Returns the value of [`Self::record_outcome`], or `None` if it is missing or damaged.
    #[must_use]
    pub fn outcome<T: serde::de::DeserializeOwned>(&self, id: &str) -> Option<T> {
        bundle::read(&self.find(id)?.bundle, bundle::OUTCOME).ok()
    }

    /// Stores how far the caller has processed a container's log.
    pub fn record_log_position<T: serde::Serialize>(&self, id: &str, position: &T) -> Result<(), RuntimeError> {
        let handle = self.require(id)?;
        let written = block_in_place(|| bundle::write(&handle.storage, bundle::LOG_POSITION, position));
        written.map_err(io_error(format!("record the log position of container {id}")))
    }

    /// Returns the value of [`Self::record_log_position`], or `None` if it is missing or damaged.
    #[must_use]
    pub fn log_position<T: serde::de::DeserializeOwned>(&self, id: &str) -> Option<T> {
        bundle::read(&self.find(id)?.storage, bundle::LOG_POSITION).ok()
    }
}

/// Creates the bundle and starts its shim. Returns the handle and the container's PID. A failure leaves nothing.
pub(super) async fn create(
    shim: &ShimCommand,
    directory: &Path,
    spec: &ContainerSpec,
) -> Result<(Arc<Handle>, i32), StartError> {
    let bundle = directory.join(&spec.id);
    block_in_place(|| bundle::create_private_dir(&bundle)).map_err(start_error("create", &bundle))?;
    let marker = bundle.join(bundle::CREATING);
    let written = block_in_place(|| bundle::write(&bundle, bundle::SPEC, spec).and_then(|()| fs::write(&marker, "")));
    let created = match written {
        Ok(()) => throttled(spec, start_shim(shim, &bundle)).await,
        Err(error) => Err(start_error("write to", &bundle)(error)),
    };

    // The record of the start overrides a marker that remains.
    let _ = block_in_place(|| fs::remove_file(marker));
    match created {
        Ok((connection, greeting, pid)) => Ok((follow(shim, bundle, spec, connection, &greeting), pid)),
        Err(error) => {
            if let Err(cleanup_error) = discard(shim, &bundle).await {
                tracing::warn!(container = %spec.id, error = %cleanup_error, "cannot clean up after a failed creation");
            }
            Err(error)
        }
    }
}

async fn start_shim(shim: &ShimCommand, bundle: &Path) -> Result<(ShimConnection, Greeting, i32), StartError> {
    let listener = block_in_place(|| connection::listen(bundle)).map_err(start_error("open the socket of", bundle))?;
    let log = open_log(bundle).map_err(start_error("open the shim's log in", bundle))?;
    let assignment = Assignment { bundle: bundle.into(), oci_runtime: shim.runtime.clone().map(Into::into) };

    let process = spawner::spawn(&shim.exe, &assignment, listener, log).await;
    let process = process.map_err(start_error("start the shim", &shim.exe))?;
    wait_for_container(process, bundle, REPLY_TIMEOUT).await
}

/// Waits until a new shim has created its container. After a failure, also waits until the shim has exited.
async fn wait_for_container(
    mut process: ShimProcess,
    bundle: &Path,
    reply_timeout: Duration,
) -> Result<(ShimConnection, Greeting, i32), StartError> {
    let reply = timeout(reply_timeout, process.connection.next::<Greeting>()).await;
    match reply {
        Ok(Ok(greeting)) => match greeting {
            Greeting::Created { pid } | Greeting::Running { pid, .. } => Ok((process.connection, greeting, pid)),
            Greeting::Failed(failure) => {
                process.exited().await;
                Err(StartError::Failed { kind: failure.kind, message: failure.message })
            }
        },
        Ok(Err(error)) => {
            process.exited().await;
            let silent = io::Error::other(format!("it left no message, and may have been killed ({error})"));
            Err(StartError::Shim(format!("exited unexpectedly: {}", shim_errors(bundle, &silent))))
        }
        Err(_) => {
            process.kill();
            process.exited().await;
            let seconds = reply_timeout.as_secs();
            Err(StartError::Shim(format!("did not respond within {seconds} s: check the file systems of its mounts")))
        }
    }
}

/// Returns the tail of the shim's standard error, such as a panic message. Falls back to `error` if that is empty.
fn shim_errors(bundle: &Path, error: &io::Error) -> String {
    let log = fs::read(bundle.join(bundle::SHIM_LOG)).unwrap_or_default();
    let text = String::from_utf8_lossy(&log[log.len().saturating_sub(2000)..]).trim().replace('\n', "; ");
    if text.is_empty() { error.to_string() } else { text }
}

fn open_log(bundle: &Path) -> io::Result<File> {
    block_in_place(|| File::options().create(true).append(true).open(bundle.join(bundle::SHIM_LOG)))
}

/// Builds the command for a short-lived helper, such as `shim <bundle> sweep`. It inherits no environment.
pub(super) fn command(shim: &ShimCommand, bundle: &Path, stdin: Stdio) -> io::Result<Command> {
    let mut command = Command::new(&shim.exe);
    let log = open_log(bundle)?;
    command.arg("shim").arg(bundle).env_clear().stdin(stdin).stdout(Stdio::null()).stderr(log);
    // A separate process group keeps Ctrl-C in the daemon's terminal from reaching the helper.
    command.process_group(0);
    Ok(command)
}

pub(super) fn handle(bundle: PathBuf, spec: &ContainerSpec, phase: Phase) -> Handle {
    Handle {
        id: spec.id.clone(),
        spec: watch::Sender::new(spec.clone()),
        storage: spec.storage.clone().unwrap_or_else(|| bundle.clone()),
        bundle,
        phase: watch::Sender::new(phase),
        pauses: watch::Sender::default(),
        is_stuck: watch::Sender::new(false),
    }
}

pub(super) fn follow(
    shim: &ShimCommand,
    bundle: PathBuf,
    spec: &ContainerSpec,
    connection: ShimConnection,
    greeting: &Greeting,
) -> Arc<Handle> {
    let handle = Arc::new(handle(bundle, spec, Phase::greeted(greeting)));
    let shim = shim.clone();
    let followed = Arc::downgrade(&handle);

    tokio::spawn(async move {
        connection.closed().await;
        record_exit(shim, followed).await;
    });
    handle
}

/// Marks a container whose shim has exited as exited too, once its cgroup is empty.
pub(super) async fn record_exit(shim: ShimCommand, followed: Weak<Handle>) {
    // If the `Runtime` has been dropped, the bundle belongs to the next `Runtime`, which may be removing it.
    while let Some(handle) = followed.upgrade() {
        if let Some(exit) = collect_exit(&shim, &handle.bundle).await {
            handle.phase.send_replace(Phase::exited(exit));
            return;
        }

        handle.is_stuck.send_replace(true);
        sleep(SWEEP_INTERVAL).await;
    }
}

/// Cleans up after a shim that has exited. Returns the container's exit status, or `None` if it still has processes.
pub(super) async fn collect_exit(shim: &ShimCommand, bundle: &Path) -> Option<Exit> {
    match sweep(shim, bundle).await {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => return None,
        Err(error) => tracing::warn!(bundle = %bundle.display(), %error, "cannot clean up after a container"),
    }
    if let Ok(exit) = bundle::read::<Exit>(bundle, bundle::EXIT) {
        return Some(exit);
    }

    let exit = Exit {
        code: 128 + libc::SIGKILL,
        signal: Some(libc::SIGKILL),
        oom: false,
        was_host_full: false,
        error: Some("the container stopped because its shim was killed or the host restarted".to_owned()),
        finished_at_ms: now_ms(),
        started_at_ms: 0,
    };
    if let Err(error) = block_in_place(|| bundle::write(bundle, bundle::EXIT, &exit)) {
        tracing::warn!(bundle = %bundle.display(), %error, "cannot record the exit of a container");
    }
    Some(exit)
}

/// Removes the processes and cgroups that a killed shim left behind. A shim that exits cleanly removes its socket.
async fn sweep(shim: &ShimCommand, bundle: &Path) -> io::Result<()> {
    if !bundle.join(bundle::SOCKET).try_exists()? {
        return Ok(());
    }

    let _permit = SWEEPS.acquire().await;
    let status = command(shim, bundle, Stdio::null())?.arg("sweep").status().await?;
    if !status.success() {
        return Err(io::Error::other(shim_errors(bundle, &io::Error::other(status.to_string()))));
    }
    if bundle.join(bundle::SOCKET).try_exists()? {
        return Err(io::Error::new(io::ErrorKind::ResourceBusy, "its cgroup has a process that cannot be killed"));
    }
    Ok(())
}

/// Removes the bundle and any other remains of a container that has exited.
pub(super) async fn discard(shim: &ShimCommand, bundle: &Path) -> io::Result<()> {
    sweep(shim, bundle).await?;
    let bundle = bundle.to_path_buf();
    // Retry once, because a concurrent `acknowledge_exit` may create a file in the bundle.
    let remove = move || bundle::remove_tree(&bundle).or_else(|_| bundle::remove_tree(&bundle));
    let removed = tokio::task::spawn_blocking(remove).await;
    removed.unwrap_or_else(|error| Err(io::Error::other(error)))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::os::unix::net::UnixStream;

    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn hung_shim_is_killed_with_its_children() {
        let mut command = Command::new("sh");
        command.args(["-c", "(echo forked; exec sleep 300) & wait"]).process_group(0).stdout(Stdio::piped());
        let mut shim = command.spawn().unwrap();
        let mut output = shim.stdout.take().unwrap();
        output.read_u8().await.unwrap();

        let (ours, _silent) = UnixStream::pair().unwrap();
        let connection = ShimConnection::from_std(ours).unwrap();
        let process = ShimProcess::new(shim.id().unwrap().cast_signed(), connection).unwrap();
        let created = wait_for_container(process, Path::new("unused"), Duration::from_millis(1)).await;
        assert_matches!(created, Err(StartError::Shim(why)) if why.contains("did not respond"));

        // The pipe closes when the child has exited too.
        timeout(REPLY_TIMEOUT, output.read_to_end(&mut Vec::new())).await.expect("the child was killed").unwrap();
    }
}
