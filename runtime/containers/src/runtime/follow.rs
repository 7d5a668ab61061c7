//! Starts the shim of a new bundle, or finds that of an old one, and follows it to its end.
//!
//! Input: a spec, or a bundle of an earlier daemon. Output: a [`Handle`] whose phase becomes *exited* when the shim
//! has exited. The [`Exit`] is the one that the shim wrote, or says that the shim was killed.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::super::protocol::Greeting;
use super::super::shim::now_ms;
use super::super::{ContainerSpec, Exit, RuntimeError, StartError, bundle};
use super::connection::{self, ShimConnection};
use super::turns::in_turn;
use super::{ANSWER_TIMEOUT, Handle, Phase, Runtime, ShimCommand, io_error, start_error};

/// Limits how many sweeps run at once: after a reboot there may be a thousand to do, and each is a process.
static SWEEPS: Semaphore = Semaphore::const_new(4);

impl Runtime {
    /// Records, for the next daemon too, that a container's end needs no report: it was reported already, or somebody
    /// asked for it. The shim records the same when it ends the container because of its lease.
    pub fn acknowledge_exit(&self, id: &str) -> Result<(), RuntimeError> {
        let recorded = File::create(self.found(id)?.bundle.join(bundle::ACKNOWLEDGED));
        recorded.map(drop).map_err(io_error(format!("acknowledge the end of container {id}")))
    }
}

/// Makes the bundle and starts its shim. Returns the process number of the container. If it fails, nothing is left.
pub(super) async fn create(
    shim: &ShimCommand,
    directory: &Path,
    spec: &ContainerSpec,
) -> Result<(Arc<Handle>, i32), StartError> {
    let bundle = directory.join(&spec.id);
    bundle::create_private_dir(&bundle).map_err(start_error("make", &bundle))?;
    let created = match bundle::write(&bundle, bundle::SPEC, spec) {
        Ok(()) => in_turn(start_shim(shim, &bundle, ANSWER_TIMEOUT)).await,
        Err(error) => Err(start_error("write to", &bundle)(error)),
    };
    match created {
        Ok((connection, greeting, pid)) => Ok((follow(shim, bundle, spec, connection, &greeting), pid)),
        Err(error) => {
            if let Err(left) = discard(shim, &bundle).await {
                tracing::warn!(container = %spec.id, error = %left, "cannot remove what a failed creation left");
            }
            Err(error)
        }
    }
}

async fn start_shim(
    shim: &ShimCommand,
    bundle: &Path,
    patience: Duration,
) -> Result<(ShimConnection, Greeting, i32), StartError> {
    let (ours, theirs) = StdUnixStream::pair().map_err(start_error("open a socket to the shim of", bundle))?;
    let listener = connection::listen(bundle).map_err(start_error("open the socket of", bundle))?;
    let child = command(shim, bundle, Stdio::from(OwnedFd::from(theirs))).and_then(|mut command| {
        command.stdout(OwnedFd::from(listener)).arg("run").args(&shim.runtime);
        command.spawn()
    });
    let child = child.map_err(start_error("start the shim", &shim.exe))?;
    match timeout(patience, ShimConnection::inherited(ours)).await {
        Ok(Ok((connection, greeting))) => match greeting {
            Greeting::Created { pid } | Greeting::Running { pid, .. } => {
                // The connection tells when it ends, and tokio reaps it: to wait for it would take another descriptor.
                drop(child);
                Ok((connection, greeting, pid))
            }
            Greeting::Failed(failure) => {
                connection.closed().await;
                end(child).await;
                Err(StartError::Failed { kind: failure.kind, message: failure.message })
            }
        },
        Ok(Err(error)) => {
            let status = end(child).await;
            Err(StartError::Shim(format!("ended early ({status}): {}", shim_errors(bundle, &error))))
        }
        Err(_) => {
            // With what it has forked: that is in no cgroup yet, and would wait for it for ever.
            let _ = child.id().map(|group| killpg(Pid::from_raw(group.cast_signed()), Signal::SIGKILL));
            end(child).await;
            Err(StartError::Shim(format!("did not answer within {} s", patience.as_secs())))
        }
    }
}

async fn end(mut child: Child) -> String {
    child.wait().await.map_or_else(|error| error.to_string(), |status: ExitStatus| status.to_string())
}

/// Returns the end of what the shim wrote to its standard error, such as a panic, or else `error`.
fn shim_errors(bundle: &Path, error: &io::Error) -> String {
    let log = fs::read(bundle.join(bundle::SHIM_LOG)).unwrap_or_default();
    let text = String::from_utf8_lossy(&log[log.len().saturating_sub(2000)..]).trim().replace('\n', "; ");
    if text.is_empty() { error.to_string() } else { text }
}

/// A shim inherits no environment, and no descriptors but its sockets and a file for its errors.
fn command(shim: &ShimCommand, bundle: &Path, stdin: Stdio) -> io::Result<Command> {
    let mut command = Command::new(&shim.exe);
    let log = File::options().create(true).append(true).open(bundle.join(bundle::SHIM_LOG))?;
    command.arg("shim").arg(bundle).env_clear().stdin(stdin).stdout(Stdio::null()).stderr(log);
    // Ctrl-C in the daemon's terminal must not end it.
    command.process_group(0);
    Ok(command)
}

/// Adopts a bundle that an earlier daemon left. Returns `None` if it held no container.
pub(super) async fn adopt(shim: ShimCommand, bundle: PathBuf) -> Option<Arc<Handle>> {
    let Ok(spec) = bundle::read::<ContainerSpec>(&bundle, bundle::SPEC) else {
        // The daemon ended before it had started a shim, or while it removed; or the host crashed.
        if let Err(error) = discard(&shim, &bundle).await {
            tracing::warn!(bundle = %bundle.display(), %error, "cannot remove a broken bundle");
        }
        return None;
    };
    match timeout(ANSWER_TIMEOUT, ShimConnection::connect(&bundle)).await {
        Ok(Ok((connection, greeting))) => Some(follow(&shim, bundle, &spec, connection, &greeting)),
        gone => {
            if gone.is_err() {
                tracing::warn!(container = %spec.id, "its shim does not react, killing it");
                let _ = connection::kill_shim(&bundle).await;
            }
            let exit = settle(&shim, &bundle).await;
            Some(Arc::new(handle(bundle, &spec, Phase::exited(exit))))
        }
    }
}

fn handle(bundle: PathBuf, spec: &ContainerSpec, phase: Phase) -> Handle {
    Handle { id: spec.id.clone(), labels: spec.labels.clone(), bundle, phase: watch::Sender::new(phase) }
}

fn follow(
    shim: &ShimCommand,
    bundle: PathBuf,
    spec: &ContainerSpec,
    connection: ShimConnection,
    greeting: &Greeting,
) -> Arc<Handle> {
    let handle = Arc::new(handle(bundle, spec, Phase::greeted(greeting)));
    let (shim, followed) = (shim.clone(), Arc::downgrade(&handle));
    tokio::spawn(async move {
        connection.closed().await;
        // Without its runtime the bundle belongs to the next one, which may be removing it.
        let Some(followed) = followed.upgrade() else { return };
        let exit = settle(&shim, &followed.bundle).await;
        followed.phase.send_replace(Phase::exited(exit));
    });
    handle
}

/// Returns how a container ended whose shim is gone, and kills what is left of it.
async fn settle(shim: &ShimCommand, bundle: &Path) -> Exit {
    if let Err(error) = sweep(shim, bundle).await {
        tracing::warn!(bundle = %bundle.display(), %error, "cannot clean up after a container");
    }
    if let Ok(exit) = bundle::read::<Exit>(bundle, bundle::EXIT) {
        return exit;
    }
    let exit = Exit {
        code: 128 + libc::SIGKILL,
        signal: Some(libc::SIGKILL),
        oom: false,
        error: Some("the container's shim was killed or the host restarted; the container ended with it".to_owned()),
        finished_at_ms: now_ms(),
        started_at_ms: 0,
    };
    if let Err(error) = bundle::write(bundle, bundle::EXIT, &exit) {
        tracing::warn!(bundle = %bundle.display(), %error, "cannot write down the end of a container");
    }
    exit
}

/// Kills and removes what a killed shim left. A shim that has cleaned up itself has removed its socket.
async fn sweep(shim: &ShimCommand, bundle: &Path) -> io::Result<()> {
    if !bundle.join(bundle::SOCKET).try_exists()? {
        return Ok(());
    }
    let _permit = SWEEPS.acquire().await;
    let status = command(shim, bundle, Stdio::null())?.arg("sweep").status().await?;
    if status.success() {
        return Ok(());
    }
    let reason = shim_errors(bundle, &io::Error::other(status.to_string()));
    Err(io::Error::other(reason))
}

/// Removes a bundle and what its container left, after its end.
pub(super) async fn discard(shim: &ShimCommand, bundle: &Path) -> io::Result<()> {
    sweep(shim, bundle).await?;
    let bundle = bundle.to_path_buf();
    // Its exit may be acknowledged at the same moment, which makes a file in it.
    let remove = move || bundle::remove_tree(&bundle).or_else(|_| bundle::remove_tree(&bundle));
    let removed = tokio::task::spawn_blocking(remove).await;
    removed.unwrap_or_else(|error| Err(io::Error::other(error)))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn a_shim_that_does_not_answer_is_ended_with_all_that_it_has_forked() {
        let bundle = tempfile::tempdir().unwrap();
        let (script, pipe) = (bundle.path().join("hang"), bundle.path().join("pipe"));
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        fs::write(&script, "#!/bin/sh\n(echo forked; exec sleep 30) > \"$2/pipe\" &\nwait\n").unwrap();
        fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o700)).unwrap();
        let mut fork = tokio::net::unix::pipe::OpenOptions::new().open_receiver(&pipe).unwrap();
        let shim = ShimCommand { exe: script, runtime: None };
        let started = start_shim(&shim, bundle.path(), Duration::from_secs(3)).await;
        assert!(matches!(started, Err(StartError::Shim(why)) if why.contains("did not answer")));
        let mut said = String::new();
        timeout(Duration::from_secs(10), fork.read_to_string(&mut said)).await.expect("it has ended").unwrap();
        assert_eq!(said, "forked\n");
    }
}
