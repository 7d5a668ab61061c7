//! Obtains shim processes from the spawner (see `shim/spawner.rs`), and replaces a spawner that has died or hangs.
//!
//! A forked process does nothing until it receives its assignment, and exits when its socket closes. A request that
//! got no reply can therefore be repeated, and never results in a second shim for a container.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::timeout;

use super::connection::ShimConnection;
use super::{KILL_TIMEOUT, REPLY_TIMEOUT};
use crate::console;
use crate::protocol::{Assignment, Forked, line};

/// Time to wait for a fork. A spawner that may still be loading the program gets [`REPLY_TIMEOUT`] instead.
const FORK_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of spawners that are asked for one shim.
const ATTEMPTS: usize = 3;

/// The space that the spawner's command line reserves for the arguments that `ps` shows for a shim.
const ARGUMENT_BYTES: usize = 512;

/// The spawner that all runtimes of this process share. The first container starts it.
static CURRENT: Mutex<Option<Arc<Spawner>>> = Mutex::new(None);

struct Spawner {
    exe: PathBuf,
    requests: UnixStream,
    has_forked: AtomicBool,
    /// A change kills the process. The channel closes when the process has been reaped.
    kill: watch::Sender<()>,
}

/// A shim that has not created its container yet.
pub(super) struct ShimProcess {
    pub(super) connection: ShimConnection,
    pid: Pid,
    pidfd: OwnedFd,
}

/// Forks a shim and sends it its assignment, its listening socket and its standard error.
pub(super) async fn spawn(
    exe: &Path,
    assignment: &Assignment,
    listener: UnixListener,
    log: File,
) -> io::Result<ShimProcess> {
    let mut attempt = 1;
    loop {
        let spawner = Spawner::current(exe)?;
        let (ours, theirs) = UnixStream::pair()?;
        let mut connection = ShimConnection::from_std(ours.try_clone()?)?;

        match spawner.fork(theirs, &mut connection).await {
            Ok(Forked::Process { pid }) => {
                let shim = ShimProcess::new(pid, connection)?;
                console::send(&ours, &line(assignment), &[listener.as_fd(), log.as_fd()])?;
                return Ok(shim);
            }
            Ok(Forked::Failed { errno }) => return Err(io::Error::from_raw_os_error(errno)),
            Err(error) => {
                spawner.retire();
                if attempt == ATTEMPTS {
                    return Err(io::Error::new(error.kind(), format!("its spawner did not respond: {error}")));
                }
                tracing::warn!(%error, "the spawner of the shims did not respond; starting another");
            }
        }
        attempt += 1;
    }
}

/// Ends the process from which shims are forked. Running shims are not affected.
///
/// Call this before the daemon executes another program, which would not know about this child and never reap it.
pub async fn stop_spawner() {
    let Some(spawner) = CURRENT.lock().unwrap_or_else(PoisonError::into_inner).take() else { return };
    spawner.retire();

    if timeout(KILL_TIMEOUT, spawner.kill.closed()).await.is_err() {
        tracing::warn!("the spawner of the shims cannot be killed");
    }
}

impl Spawner {
    /// Returns the running spawner, or starts one.
    fn current(exe: &Path) -> io::Result<Arc<Self>> {
        let mut current = CURRENT.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(spawner) = current.as_ref()
            && spawner.exe == exe
            && !spawner.kill.is_closed()
        {
            return Ok(Arc::clone(spawner));
        }

        let spawner = Arc::new(Self::start(exe)?);
        *current = Some(Arc::clone(&spawner));
        Ok(spawner)
    }

    fn start(exe: &Path) -> io::Result<Self> {
        let (requests, theirs) = UnixStream::pair()?;
        // If a spawner hangs, its socket may fill up.
        requests.set_nonblocking(true)?;

        let mut command = Command::new(exe);
        command.args(["shim", "spawn"]).arg(" ".repeat(ARGUMENT_BYTES)).env_clear();
        command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null());
        // A separate process group keeps Ctrl-C in the daemon's terminal from reaching the spawner.
        let mut child = command.process_group(0).kill_on_drop(true).spawn()?;

        let (kill, mut killed) = watch::channel(());
        tokio::spawn(async move {
            tokio::select! {
                status = child.wait() => tracing::warn!(?status, "the spawner of the shims has exited"),
                _ = killed.changed() => {
                    if let Err(error) = child.kill().await {
                        tracing::warn!(%error, "cannot kill the spawner of the shims");
                    }
                }
            }
        });
        Ok(Self { exe: exe.to_owned(), requests, has_forked: AtomicBool::new(false), kill })
    }

    /// Asks for a process that holds `theirs`, and waits for its reply on the other end.
    async fn fork(&self, theirs: UnixStream, connection: &mut ShimConnection) -> io::Result<Forked> {
        // Concurrent requests cannot interleave, because each is a single byte.
        console::send(&self.requests, &[0], &[theirs.as_fd()])?;
        drop(theirs);

        let patience = if self.has_forked.load(Ordering::Relaxed) { FORK_TIMEOUT } else { REPLY_TIMEOUT };
        let forked = timeout(patience, connection.next::<Forked>()).await??;
        self.has_forked.store(true, Ordering::Relaxed);
        Ok(forked)
    }

    /// Kills the process, which fails its other pending requests. Another request may have replaced it already.
    fn retire(self: &Arc<Self>) {
        CURRENT.lock().unwrap_or_else(PoisonError::into_inner).take_if(|current| Arc::ptr_eq(current, self));
        self.kill.send_replace(());
    }
}

impl ShimProcess {
    pub(super) fn new(pid: i32, connection: ShimConnection) -> io::Result<Self> {
        let pid = Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidData)?;
        Ok(Self { connection, pid, pidfd: pidfd_open(pid, PidfdFlags::empty())? })
    }

    /// Kills the shim and its children, which are not in a cgroup yet and would wait forever. The connection must
    /// still be open, which shows that the ID of the process group has not been reused.
    pub(super) fn kill(&self) {
        if let Err(error) = kill_process_group(self.pid, Signal::KILL) {
            tracing::warn!(%error, "cannot kill a shim");
        }
    }

    /// Waits until the shim has exited, but not forever, because it may be waiting for a hung file system.
    #[expect(unsafe_code, reason = "tokio cannot check that a registered descriptor stays open")]
    pub(super) async fn exited(self) {
        // SAFETY: The `AsyncFd` owns the descriptor, and nothing replaces it.
        let registered = unsafe { AsyncFd::register_with_interest(self.pidfd, Interest::READABLE) };
        let exit = async move {
            let pidfd = registered.map_err(io::Error::from)?;
            timeout(KILL_TIMEOUT, pidfd.readable()).await??.retain_ready();
            io::Result::Ok(())
        };

        if let Err(error) = exit.await {
            tracing::warn!(%error, "cannot wait for the exit of a shim");
        }
    }
}
