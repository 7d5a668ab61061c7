//! Opens the files of a container, whether or not it is running.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::timeout;

use super::connection::ShimConnection;
use super::{Handle, KILL_TIMEOUT, REPLY_TIMEOUT, Runtime, io_error};
use crate::{ContainerFiles, ContainerSpec, ContainerState, MountSource, RuntimeError, console, mount_namespace};

/// An empty subdirectory of the state directory. `shim view` uses it as a mount point in its own namespace.
const VIEW: &str = "view";

type View = tokio::sync::Mutex<Weak<ContainerFiles>>;

/// The mounted files of stopped containers. Callers share them, because a writable layer must be mounted only once.
#[derive(Debug, Default)]
pub(super) struct Views(Mutex<BTreeMap<String, Arc<View>>>);

impl Views {
    pub(super) fn of(&self, id: &str) -> Arc<View> {
        let mut views = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        views.retain(|_, view| Arc::get_mut(view).is_none_or(|view| view.get_mut().strong_count() > 0));
        Arc::clone(views.entry(id.to_owned()).or_default())
    }
}

impl Runtime {
    /// Returns a spec for reading the files of a container that will not run again after its exit.
    ///
    /// Its volumes may then be moved or removed, so the spec mounts the remaining ones read-only.
    pub async fn spec_for_files(&self, id: &str) -> Result<ContainerSpec, RuntimeError> {
        let mut spec = self.spec(id)?;
        spec.storage = Some(self.require(id)?.storage.clone());

        // The source of a mount can hang.
        let checked = tokio::task::spawn_blocking(move || with_remaining_mounts(spec)).await;
        checked.map_err(|error| io_error(format!("check the mounts of container {id}"))(error.into()))
    }

    /// Opens the files of the container with this spec, which must have a storage directory.
    ///
    /// If no container with the spec's ID is running, its layers and volumes are mounted for as long as the result
    /// exists. Writes through it can fail if the container is created during that time.
    pub async fn files(&self, spec: &ContainerSpec) -> Result<Arc<ContainerFiles>, RuntimeError> {
        let failed = || io_error(format!("open the files of container {}", spec.id));
        let view = self.inner.views.of(&spec.id);
        let mut view = view.lock().await;
        self.wait_for_creation(&spec.id).await;

        if let Some(handle) = self.find(&spec.id)
            && let ContainerState::Created { pid } | ContainerState::Running { pid } = handle.status().state
        {
            match open_running(&handle, pid).await {
                Ok(descriptors) => return Ok(Arc::new(ContainerFiles::new(spec, descriptors))),
                // The container is probably exiting.
                Err(error) => drop(timeout(KILL_TIMEOUT, handle.exited()).await.map_err(|_| failed()(error))?),
            }
        }

        if let Some(files) = view.upgrade() {
            return Ok(files);
        }

        let mounted = timeout(REPLY_TIMEOUT, self.mount_view(spec)).await.unwrap_or_else(|late| Err(late.into()));
        let files = Arc::new(ContainerFiles::new(spec, mounted.map_err(failed())?));
        *view = Arc::downgrade(&files);
        Ok(files)
    }

    async fn mount_view(&self, spec: &ContainerSpec) -> io::Result<[OwnedFd; 3]> {
        if spec.storage.is_none() {
            return Err(io::Error::other("it has no storage directory"));
        }
        let directory = self.inner.state_dir.with_file_name(VIEW);
        fs::create_dir_all(&directory)?;

        let (ours, theirs) = StdUnixStream::pair()?;
        let mut command = Command::new(&self.inner.shim.exe);
        command.arg("shim").arg(directory).arg("view").env_clear().kill_on_drop(true);
        let child = command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        drop(command);

        ours.set_nonblocking(true)?;
        let mut socket = UnixStream::from_std(ours)?;
        socket.write_all(&serde_json::to_vec(spec)?).await?;
        socket.shutdown().await?;

        let output = child.wait_with_output().await?;
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            let reason = errors.trim().trim_start_matches("shim: ");
            return Err(io::Error::other(format!("{reason} ({})", output.status)));
        }

        let (_, descriptors) = console::receive(&socket.into_std()?, &mut [0])?;
        descriptors.try_into().map_err(|_| io::Error::other("the shim sent an unexpected reply"))
    }
}

fn with_remaining_mounts(mut spec: ContainerSpec) -> ContainerSpec {
    spec.mounts.retain_mut(|mount| {
        mount.readonly = true;
        match &mut mount.source {
            MountSource::Bind(path) | MountSource::BindSlave(path) => path.exists(),
            MountSource::Volume { directory, copy, from } => {
                *copy = false;
                from.is_some() || directory.exists()
            }
            MountSource::Tmpfs { .. } => false,
        }
    });
    spec
}

/// Opens the mounts of a running container. This needs no request, so it also works with shims of earlier releases.
async fn open_running(handle: &Handle, pid: i32) -> io::Result<[OwnedFd; 3]> {
    let namespace = mount_namespace::of(pid)?;
    // A shim accepts no connections after it has reaped the process, so this proves that the PID was not reused.
    timeout(REPLY_TIMEOUT, ShimConnection::connect(&handle.bundle)).await??;

    let open = move || {
        let roots = || Ok((File::open("/")?, mount_namespace::copy_mount("/")?));
        let (root, layers) = mount_namespace::inside(&namespace, roots)?;
        Ok([namespace.into(), root.into(), layers])
    };
    tokio::task::spawn_blocking(open).await?
}
