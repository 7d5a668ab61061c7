//! Manages containers from the daemon: creates bundles, starts shims, and adopts the shims of a previous daemon.
//!
//! Callers can read or wait for the state of any container at any time. A container is considered alive while the
//! connection to its shim is open. PIDs are not used for this, because they are reused and do not survive a reboot.
//! This module never calls libcontainer, creates mounts or enters namespaces. Only [`Runtime::rebind_socket`] and
//! [`Runtime::files`] have that done, on a thread of their own.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use nix::unistd::Pid;
use tokio::sync::watch;
use tokio::task::{JoinSet, block_in_place};
use tokio::time::timeout;

use super::protocol::{Greeting, Reply, Request};
use super::{
    ContainerSpec, ContainerState, ContainerStatus, Created, Exit, Limits, RuntimeError, StartError, Tuning, bundle,
    rebind, shim,
};

mod adopt;
mod attach;
mod check;
mod connection;
mod exec;
mod files;
mod follow;
mod pause;
mod spawner;
mod throttle;

use connection::ShimConnection;
pub use exec::{Exec, ExecEnd, ExecExit, ExecOutput, ExecTerminal, LogStream};
pub use pause::Pause;
pub use spawner::stop_spawner;

/// The subdirectory of the state directory that contains the bundles.
const CONTAINERS: &str = "containers";

/// Timeout for a shim to create a container or to reply to a request.
const REPLY_TIMEOUT: Duration = Duration::from_mins(1);

/// Time to wait for another daemon to release the state directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Time to wait for a shim to accept SIGKILL for its container, and then for the container to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);

/// The command that starts a shim.
#[derive(Clone, Debug)]
pub struct ShimCommand {
    /// An executable that calls [`super::shim_main`] when its first argument is `shim`, usually the daemon itself.
    pub exe: PathBuf,
    /// An external OCI runtime with the command line of `runc`, such as `/usr/bin/crun`. If `None`, the shim uses
    /// libcontainer. Running containers keep using the runtime that created them.
    pub runtime: Option<PathBuf>,
}

/// All containers in one state directory. Clones are cheap and share their state.
#[derive(Clone, Debug)]
pub struct Runtime {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    state_dir: PathBuf,
    shim: ShimCommand,
    containers: Mutex<BTreeMap<String, Entry>>,
    views: files::Views,
    /// Two daemons in one directory would remove each other's containers.
    _lock: File,
}

#[derive(Clone, Debug)]
enum Entry {
    /// A `create` call is in progress. The channel closes when it finishes.
    Creating(watch::Receiver<()>),
    Known(Arc<Handle>),
}

/// The daemon's view of one container.
#[derive(Debug)]
struct Handle {
    id: String,
    /// The contents of the bundle's spec file.
    spec: watch::Sender<ContainerSpec>,
    bundle: PathBuf,
    /// The directory with the writable layer and the log. It is the bundle unless the spec names another.
    storage: PathBuf,
    phase: watch::Sender<Phase>,
    pauses: watch::Sender<pause::Pauses>,
    /// Whether a process of the container has outlasted SIGKILL.
    is_stuck: watch::Sender<bool>,
}

#[derive(Clone, Debug)]
struct Phase {
    state: ContainerState,
    started_at_ms: u64,
}

impl ContainerSpec {
    /// Validates the spec. [`Runtime::create`] also does this.
    pub fn check(&self) -> Result<(), StartError> {
        check::spec(self).map_err(StartError::Invalid)
    }
}

impl Runtime {
    /// Opens a state directory, creating it if needed. The path should be at most 2,000 bytes long.
    ///
    /// Containers whose shims are still running are adopted, and all others are recorded as exited. The result of
    /// [`list`](Self::list) is therefore accurate as soon as this function returns.
    pub async fn open(state_dir: PathBuf, shim: ShimCommand) -> Result<Self, RuntimeError> {
        let io = |doing: &str| io_error(format!("{doing} {}", state_dir.display()));
        fs::create_dir_all(&state_dir).map_err(io("create the state directory"))?;
        let state_dir = state_dir.canonicalize().map_err(io("open the state directory"))?;

        let containers = state_dir.join(CONTAINERS);
        fs::create_dir_all(&containers).map_err(io("create directories in"))?;
        let permissions = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        fs::set_permissions(&containers, permissions).map_err(io("set permissions in"))?;

        let lock = File::create(state_dir.join("lock")).map_err(io("create a lock file in"))?;
        lock_exclusively(&lock).await.map_err(|_| RuntimeError::InUse(state_dir.clone()))?;

        let inner = Inner {
            state_dir: containers,
            shim,
            containers: Mutex::default(),
            views: files::Views::default(),
            _lock: lock,
        };
        let runtime = Self { inner: Arc::new(inner) };
        runtime.adopt_all().await?;
        Ok(runtime)
    }

    /// Changes the stored specs in a state directory that is not open yet. This blocks.
    pub fn edit_specs(state_dir: &Path, edit: impl Fn(&mut ContainerSpec)) -> io::Result<()> {
        for entry in fs::read_dir(state_dir.join(CONTAINERS)).into_iter().flatten() {
            let directory = entry?.path();
            let Ok(stored) = bundle::read::<ContainerSpec>(&directory, bundle::SPEC) else { continue };
            let mut spec = stored.clone();
            edit(&mut spec);
            if spec != stored {
                bundle::write_synced(&directory, bundle::SPEC, &spec)?;
            }
        }
        Ok(())
    }

    async fn adopt_all(&self) -> Result<(), RuntimeError> {
        let directory = &self.inner.state_dir;
        let failed = || io_error(format!("read {}", directory.display()));

        let mut adoptions = JoinSet::new();
        for entry in fs::read_dir(directory).map_err(failed())? {
            let bundle = entry.map_err(failed())?.path();
            if !bundle.is_dir() {
                continue;
            }

            // A bundle without a spec is deleted, so an error must not look like a missing spec.
            let spec = bundle.join(crate::bundle::SPEC);
            if let Err(error) = fs::read(&spec)
                && error.kind() != std::io::ErrorKind::NotFound
            {
                return Err(io_error(format!("read {}", spec.display()))(error));
            }
            adoptions.spawn(adopt::adopt(self.inner.shim.clone(), bundle));
        }

        while let Some(adopted) = adoptions.join_next().await {
            if let Ok(Some(handle)) = adopted {
                self.containers().insert(handle.id.clone(), Entry::Known(handle));
            }
        }
        Ok(())
    }

    /// Creates a container's namespaces, mounts and cgroup, and a first process that waits for
    /// [`start`](Self::start). The caller can connect the container's network in between.
    ///
    /// A failure leaves nothing behind. If the future is dropped, the creation continues in the background.
    pub async fn create(&self, spec: &ContainerSpec) -> Result<Created, StartError> {
        spec.check()?;

        let (in_progress, finished) = watch::channel(());
        {
            // A later mount of the writable layer would clear the work directory of this container's mount.
            let view = self.inner.views.of(&spec.id);
            let mut view = view.lock().await;
            *view = Weak::new();

            let mut containers = self.containers();
            if containers.contains_key(&spec.id) {
                return Err(StartError::Exists(spec.id.clone()));
            }
            containers.insert(spec.id.clone(), Entry::Creating(finished));
        }

        let runtime = self.clone();
        let spec = spec.clone();
        let creation = tokio::spawn(async move {
            let _in_progress = in_progress;
            let created = follow::create(&runtime.inner.shim, &runtime.inner.state_dir, &spec).await;
            let mut containers = runtime.containers();
            match created {
                Ok((handle, pid)) => {
                    containers.insert(spec.id, Entry::Known(handle));
                    Ok(Created { pid })
                }
                Err(error) => {
                    containers.remove(&spec.id);
                    Err(error)
                }
            }
        });
        creation.await.unwrap_or_else(|error| Err(StartError::Shim(format!("could not be started: {error}"))))
    }

    /// Starts the command of a created container. Returns once the command has been executed or has failed to execute.
    pub async fn start(&self, id: &str) -> Result<(), StartError> {
        let handle = self.find(id).ok_or_else(|| StartError::Missing(id.to_owned()))?;
        if !matches!(handle.phase.borrow().state, ContainerState::Created { .. }) {
            return Err(StartError::NotCreated(id.to_owned()));
        }

        // The first container has just created the cgroup that needs the limit. The daemon logs lasting failures.
        let _ = tokio::task::spawn_blocking(super::reserve::enforce).await;

        let reply = timeout(REPLY_TIMEOUT, handle.request(&Request::Start)).await;
        match reply {
            Ok(Ok(Reply::Started { started_at_ms })) => {
                handle.phase.send_modify(|phase| phase.start(started_at_ms));
                adopt::record_start(&handle);
                Ok(())
            }
            Ok(Ok(Reply::Failed(failure))) => {
                // Wait for the exit, so that callers see the container as exited after this error.
                let _ = timeout(KILL_TIMEOUT, handle.exited()).await;
                Err(StartError::Failed { kind: failure.kind, message: failure.message })
            }
            Ok(Ok(_)) => Err(StartError::NotCreated(id.to_owned())),
            Ok(Err(error)) => Err(StartError::Shim(format!("has exited: {error}"))),
            Err(_) => Err(StartError::Shim("is not responding".to_owned())),
        }
    }

    /// Waits until a container has exited. This is cancel-safe and can be called any number of times.
    pub async fn wait(&self, id: &str) -> Result<Exit, RuntimeError> {
        Ok(self.require(id)?.exited().await)
    }

    /// Like [`wait`](Self::wait), but the future stays valid when the container is removed or its ID is used again.
    pub fn exit_of(&self, id: &str) -> Result<impl Future<Output = Exit> + Send + use<>, RuntimeError> {
        let handle = self.require(id)?;
        Ok(async move { handle.exited().await })
    }

    /// Replaces the resource settings of a container that has not exited. CPU sets, swappiness and block I/O settings
    /// can be changed, but not removed.
    pub async fn update(&self, id: &str, limits: &Limits, tuning: &Tuning) -> Result<(), RuntimeError> {
        let failed = || io_error(format!("update container {id}"));
        let handle = self.require(id)?;
        let spec = ContainerSpec { limits: *limits, tuning: tuning.clone(), ..self.spec(id)? };
        check::spec(&spec).map_err(|reason| failed()(io::Error::new(io::ErrorKind::InvalidInput, reason)))?;

        self.request_done(id, Request::Update { limits: *limits, tuning: Box::new(tuning.clone()) }).await?;
        block_in_place(|| bundle::write(&handle.bundle, bundle::SPEC, &spec)).map_err(failed())?;
        handle.spec.send_replace(spec);
        Ok(())
    }

    /// Sends a signal to a container's first process. Any signal kills a container that has not been started. Does
    /// nothing if the container has exited.
    pub async fn signal(&self, id: &str, signal: i32) -> Result<(), RuntimeError> {
        let handle = self.require(id)?;
        if handle.exit().is_some() {
            return Ok(());
        }

        let refused = |reason: String| RuntimeError::Shim { id: id.to_owned(), reason };
        match timeout(REPLY_TIMEOUT, handle.request(&Request::Signal(signal))).await {
            Ok(Ok(Reply::Done)) => Ok(()),
            Ok(Ok(Reply::Refused(reason))) => Err(refused(reason)),
            Ok(Ok(_)) => Err(refused("sent an unexpected reply".to_owned())),
            // The shim is exiting because the container has exited.
            Ok(Err(_)) => Ok(()),
            Err(_) => Err(refused("is not responding".to_owned())),
        }
    }

    /// Sends `signal`, kills all of the container's processes after `grace`, and waits for the exit.
    pub async fn stop(&self, id: &str, signal: i32, grace: Duration) -> Result<Exit, RuntimeError> {
        let handle = self.require(id)?;
        // A paused container could not use its grace period.
        handle.resumed().await;
        if self.is_frozen(id) {
            // If this fails, the container is killed after the grace period.
            let _ = self.thaw(id).await;
        }

        let is_sent = handle.signal_directly(signal) || self.signal(id, signal).await.is_ok();
        if is_sent && let Ok(exit) = timeout(grace, handle.exited()).await {
            return Ok(exit);
        }
        self.kill(&handle).await
    }

    /// Kills a container. Also kills its shim if the shim does not respond.
    async fn kill(&self, handle: &Handle) -> Result<Exit, RuntimeError> {
        handle.resumed().await;
        handle.signal_directly(libc::SIGKILL);

        // Only the shim can kill a container that is frozen or has not been started. A shim that responds is kept,
        // because it learns when the last process has gone, and with which status.
        if timeout(KILL_TIMEOUT, handle.request(&Request::Signal(libc::SIGKILL))).await.is_err() {
            tracing::warn!(container = %handle.id, "the shim is not responding; killing it");
            let killed = connection::kill_shim(&handle.bundle).await;
            killed.map_err(io_error(format!("kill the shim of container {}", handle.id)))?;
        }
        if let Ok(exit) = timeout(KILL_TIMEOUT, handle.exited()).await {
            return Ok(exit);
        }

        handle.is_stuck.send_replace(true);
        Err(RuntimeError::Stuck(handle.id.clone()))
    }

    /// Returns the IDs of the containers that have been killed, but still have processes. Such a process waits for a
    /// disk or a share, and can complete a write at any later time.
    #[must_use]
    pub fn stuck(&self) -> Vec<String> {
        let mut ids = Vec::new();
        for entry in self.containers().values() {
            if let Entry::Known(handle) = entry
                && *handle.is_stuck.borrow()
                && handle.exit().is_none()
            {
                ids.push(handle.id.clone());
            }
        }
        ids
    }

    /// Waits until a container is [`stuck`](Self::stuck).
    pub async fn until_stuck(&self, id: &str) -> Result<(), RuntimeError> {
        let handle = self.require(id)?;
        // This cannot fail, because the handle owns the sender.
        let _ = handle.is_stuck.subscribe().wait_for(|is_stuck| *is_stuck).await;
        Ok(())
    }

    /// Removes a container and its files, killing it first if necessary. Does nothing if the container does not exist.
    pub async fn remove(&self, id: &str) -> Result<(), RuntimeError> {
        self.wait_for_creation(id).await;
        let Some(handle) = self.find(id) else { return Ok(()) };
        if handle.exit().is_none() {
            self.kill(&handle).await?;
        }

        follow::discard(&self.inner.shim, &handle.bundle).await.map_err(io_error(format!("remove container {id}")))?;

        let mut containers = self.containers();
        if matches!(containers.get(id), Some(Entry::Known(known)) if Arc::ptr_eq(known, &handle)) {
            containers.remove(id);
        }
        Ok(())
    }

    /// Mounts a socket again wherever a running container has a bind mount of its path. Call this after the socket has
    /// been replaced on the host. Returns the number of mounts that were out of date.
    pub async fn rebind_socket(&self, id: &str, socket: &Path) -> Result<usize, RuntimeError> {
        let handle = self.require(id)?;
        let ContainerState::Running { pid } = handle.status().state else { return Ok(0) };

        let path = socket.to_owned();
        let spec = self.spec(id)?;
        let rebind = move || rebind::socket(&spec, pid, &path);
        let result = tokio::task::spawn_blocking(rebind).await.unwrap_or_else(|error| Err(io::Error::other(error)));
        result.map_err(io_error(format!("mount {} in container {id}", socket.display())))
    }

    /// Returns all containers, ordered by ID. Containers that are still being created are not included.
    #[must_use]
    pub fn list(&self) -> Vec<ContainerStatus> {
        let containers = self.containers();
        let known = containers.values().filter_map(|slot| match slot {
            Entry::Known(handle) => Some(handle.status()),
            Entry::Creating(_) => None,
        });
        known.collect()
    }

    /// Returns the status of one container, if it exists.
    #[must_use]
    pub fn status(&self, id: &str) -> Option<ContainerStatus> {
        self.find(id).map(|handle| handle.status())
    }

    /// Returns the state and the start time of a container. Unlike [`status`](Self::status), this reads no file.
    #[must_use]
    pub fn state(&self, id: &str) -> Option<(ContainerState, u64)> {
        let phase = self.find(id)?.phase.borrow().clone();
        Some((phase.state, phase.started_at_ms))
    }

    /// Returns the spec that a container was created with, and its current resource settings.
    pub fn spec(&self, id: &str) -> Result<ContainerSpec, RuntimeError> {
        Ok(self.require(id)?.spec.borrow().clone())
    }

    /// Returns the directory that holds a container's writable layer. `state_dir` is the directory that was passed to
    /// [`open`](Self::open).
    #[must_use]
    pub fn written(state_dir: &Path, id: &str) -> PathBuf {
        state_dir.join(CONTAINERS).join(id).join(bundle::UPPER)
    }

    /// Returns the directory with the files that a container has as `/etc/hosts`, `hostname` and `resolv.conf`.
    #[must_use]
    pub fn etc_directory(&self, id: &str) -> Option<PathBuf> {
        let directory = self.find(id)?.bundle.join(crate::etc::directory(id));
        directory.join("hosts").exists().then_some(directory)
    }

    /// Returns the program that creates containers: an external OCI runtime, or else the shim.
    #[must_use]
    pub fn program(&self) -> &Path {
        self.inner.shim.runtime.as_ref().unwrap_or(&self.inner.shim.exe)
    }

    fn containers(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        // Every change is a single map operation, so the map is consistent even after a panic.
        self.inner.containers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a running `create` to finish. A creation continues even if its caller has been cancelled.
    async fn wait_for_creation(&self, id: &str) {
        let creation = match self.containers().get(id) {
            Some(Entry::Creating(finished)) => Some(finished.clone()),
            Some(Entry::Known(_)) | None => None,
        };
        if let Some(mut finished) = creation {
            // No value is ever sent, so this returns when the channel closes.
            let _ = finished.changed().await;
        }
    }

    fn find(&self, id: &str) -> Option<Arc<Handle>> {
        match self.containers().get(id) {
            Some(Entry::Known(handle)) => Some(handle.clone()),
            Some(Entry::Creating(_)) | None => None,
        }
    }

    fn require(&self, id: &str) -> Result<Arc<Handle>, RuntimeError> {
        self.find(id).ok_or_else(|| RuntimeError::Missing(id.to_owned()))
    }
}

impl Handle {
    fn exit(&self) -> Option<Exit> {
        self.phase.borrow().exit()
    }

    async fn exited(&self) -> Exit {
        let mut phases = self.phase.subscribe();
        loop {
            if let Some(exit) = phases.borrow_and_update().exit() {
                return exit;
            }
            // This cannot fail, because the handle owns the sender.
            let _ = phases.changed().await;
        }
    }

    async fn request(&self, request: &Request) -> io::Result<Reply> {
        let (mut connection, _) = ShimConnection::connect(&self.bundle).await?;
        connection.request(request).await
    }

    /// Signals a running container without its shim, which may hang on a disk or a share. Returns `true` on success.
    fn signal_directly(&self, signal: i32) -> bool {
        let ContainerState::Running { pid } = self.phase.borrow().state else { return false };

        // The shim may have reaped the process, and its PID may have been reused.
        let own_cgroup = format!("{}/{}", self.spec.borrow().cgroup_parent.trim_matches('/'), self.id);
        let is_own = fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|groups| groups.contains(&own_cgroup));
        is_own && shim::send(Pid::from_raw(pid), signal).is_ok()
    }

    fn status(&self) -> ContainerStatus {
        let phase = self.phase.borrow();
        ContainerStatus {
            id: self.id.clone(),
            labels: self.spec.borrow().labels.clone(),
            state: phase.state.clone(),
            started_at_ms: phase.started_at_ms,
            exit_acknowledged: self.bundle.join(bundle::ACKNOWLEDGED).exists(),
        }
    }
}

impl Phase {
    fn exited(exit: Exit) -> Self {
        Self { started_at_ms: exit.started_at_ms, state: ContainerState::Exited(exit) }
    }

    fn exit(&self) -> Option<Exit> {
        match &self.state {
            ContainerState::Exited(exit) => Some(exit.clone()),
            ContainerState::Created { .. } | ContainerState::Running { .. } => None,
        }
    }

    /// Marks a created container as running. An exit that was observed before the reply to `start` is kept.
    fn start(&mut self, started_at_ms: u64) {
        if let ContainerState::Created { pid } = self.state {
            self.state = ContainerState::Running { pid };
            self.started_at_ms = started_at_ms;
        }
    }

    /// Returns the phase that a greeting reports. A container whose start failed stays created until its shim exits.
    fn greeted(greeting: &Greeting) -> Self {
        match greeting {
            Greeting::Created { pid } => Self { state: ContainerState::Created { pid: *pid }, started_at_ms: 0 },
            Greeting::Running { pid, started_at_ms } => {
                Self { state: ContainerState::Running { pid: *pid }, started_at_ms: *started_at_ms }
            }
            Greeting::Failed(_) => Self { state: ContainerState::Created { pid: 0 }, started_at_ms: 0 },
        }
    }
}

/// Locks a file exclusively, retrying for a short time. A daemon that was just killed may have left a child between
/// `fork` and `exec`, and that child still holds the lock.
async fn lock_exclusively(file: &File) -> Result<(), fs::TryLockError> {
    let begin = tokio::time::Instant::now();
    loop {
        match file.try_lock() {
            Err(_) if begin.elapsed() <= LOCK_TIMEOUT => tokio::time::sleep(Duration::from_millis(20)).await,
            result => return result,
        }
    }
}

fn io_error(doing: String) -> impl FnOnce(io::Error) -> RuntimeError {
    move |source| RuntimeError::Io { doing, source }
}

fn start_error(doing: &str, path: &Path) -> impl FnOnce(io::Error) -> StartError + use<> {
    let doing = format!("{doing} {}", path.display());
    move |source| StartError::Io { doing, source }
}
