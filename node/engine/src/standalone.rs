//! Manages standalone containers, which `docker run` and Compose create.
//!
//! These containers belong to one machine. They are in neither intent nor the plan, and they outlive the node's
//! membership in a cluster. See `docs/internals/engine.md#standalone-containers`.
//!
//! The methods that change a container are not cancel-safe. Callers must run them to completion.

mod attach;
mod config;
mod container;
mod control;
mod create;
mod health;
mod like;
pub mod mounts;
mod names;
pub mod networks;
mod record;
mod recover;
mod remove;
mod restart;
mod run;
mod spec;

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use shoal_cluster::{NodeId, TaskId, Views};
use shoal_containers::{Runtime, RuntimeError};
use shoal_images::{Digest, ImageStore};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::container::{Container, WaitCondition};
pub use self::control::StopOptions;
pub use self::create::NewContainer;
pub use self::like::LIKE_LABEL;
use self::mounts::{MountPoint, Mounts};
use self::names::Registry;
use self::networks::Networks;
pub use self::record::Record;
use crate::container::cdi::Cdi;
use crate::container::description::{Description, event_attributes};
use crate::container::{SettingsError, Status};
use shoal_sys::error_chain::chain;
use shoal_sys::file;

use crate::container::logs::Forwarders;
use crate::events::{Events, Kind};
use crate::executor::Executor;
use crate::volumes::Volumes;

/// The directory of standalone containers and local networks, relative to the data directory.
pub const DIRECTORY: &str = "standalone";
/// The subdirectory that has one directory for each container.
const CONTAINERS: &str = "containers";

/// An operation failed. The variant selects the HTTP status.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Forbidden(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Unsupported(String),
    #[error("{0}")]
    Failed(String),
}

impl Error {
    /// Creates an error whose message includes all causes of `error`.
    pub fn failed(error: &dyn std::error::Error) -> Self {
        Self::Failed(chain(error))
    }

    fn no_such_container(name: &str) -> Self {
        Self::NotFound(format!("No such container: {name:.200}"))
    }
}

impl From<SettingsError> for Error {
    fn from(error: SettingsError) -> Self {
        match error {
            SettingsError::Invalid(message) => Self::Invalid(message),
            SettingsError::Unsupported(message) => Self::Unsupported(message),
        }
    }
}

impl From<RuntimeError> for Error {
    fn from(error: RuntimeError) -> Self {
        Self::failed(&error)
    }
}

/// The components and settings that [`Standalone::open`] needs.
pub struct Parts {
    pub directory: PathBuf,
    /// A runtime that runs no tasks.
    pub runtime: Runtime,
    pub images: Arc<ImageStore>,
    pub volumes: Arc<Volumes>,
    pub events: Arc<Events>,
    /// The absolute path of this node's API socket.
    pub socket: PathBuf,
    /// Whether to ignore resource limits that this host cannot enforce.
    pub limits_where_possible: bool,
    pub cdi: Cdi,
}

/// The standalone containers of this machine.
pub struct Standalone {
    pub runtime: Runtime,
    pub networks: Arc<Networks>,
    pub mounts: Arc<Mounts>,
    pub events: Arc<Events>,
    pub cdi: Cdi,
    directory: PathBuf,
    images: Arc<ImageStore>,
    socket: PathBuf,
    cgroup_parent: String,
    limits_where_possible: bool,
    registry: Mutex<Registry>,
    forwarders: Forwarders,
    /// Set once the node is a cluster member.
    executor: OnceLock<Arc<Executor>>,
    /// Cancelled when the daemon shuts down. No container starts after that.
    stopping: CancellationToken,
}

impl Standalone {
    /// Opens the directory. Call [`Self::recover`] next, to load the existing containers.
    pub fn open(parts: Parts) -> Result<Arc<Self>, Error> {
        let Parts { directory, runtime, images, volumes, events, socket, limits_where_possible, cdi } = parts;
        let opened = file::create_directory(&directory.join(CONTAINERS)).and_then(|()| directory.canonicalize());
        let directory =
            opened.map_err(|error| Error::Failed(format!("cannot open {}: {error}", directory.display())))?;

        // Each daemon on a host needs its own cgroup, and the node's ID changes when it joins a cluster.
        let hash = Digest::of(directory.as_os_str().as_encoded_bytes()).hex();

        Ok(Arc::new(Self {
            networks: Networks::open(directory.join("networks"), Arc::clone(&events))?,
            mounts: Mounts::new(volumes, runtime.clone(), socket.clone(), Arc::clone(&events)),
            cgroup_parent: format!("shoal/standalone-{hash:.12}"),
            runtime,
            events,
            cdi,
            directory,
            images,
            socket,
            limits_where_possible,
            registry: Mutex::default(),
            forwarders: Forwarders::default(),
            executor: OnceLock::new(),
            stopping: CancellationToken::new(),
        }))
    }

    /// Gives containers access to the secrets and tasks of the node's cluster.
    pub fn join_cluster(&self, own: NodeId, views: watch::Receiver<Arc<Views>>, executor: &Arc<Executor>) {
        self.mounts.follow(own, views);
        self.executor.get_or_init(|| Arc::clone(executor));
    }

    pub fn list(&self) -> Vec<Arc<Container>> {
        self.registry.lock().all()
    }

    /// Returns `true` if any container runs or is about to restart.
    pub fn has_active_containers(&self) -> bool {
        self.list().iter().any(|container| container.record().state.is_active())
    }

    /// Finds a container by its ID, its name or a unique prefix of its ID.
    pub fn find(&self, text: &str) -> Result<Option<Arc<Container>>, Error> {
        self.registry.lock().find(text)
    }

    /// Finds a container by its full ID or its name.
    pub fn find_exactly(&self, text: &str) -> Option<Arc<Container>> {
        self.registry.lock().find_exactly(text)
    }

    pub fn describe(&self, container: &Container) -> Description {
        let record = container.record();
        Description {
            id: container.id.clone(),
            created_ms: record.created_ms,
            settings: record.settings(),
            state: record.state.clone(),
            mounts: record.mounts.iter().filter(|mount| mount.is_listed()).map(MountPoint::show).collect(),
            network: self.networks.settings(&container.id),
            link_names: self.networks.link_names(&container.id),
            writable_layer: Some(container.storage().join("upper")),
            ..Description::default()
        }
    }

    /// Publishes an event about a container.
    pub fn emit(&self, container: &Container, action: &str) {
        self.emit_with(container, action, &[]);
    }

    /// Publishes an event with further attributes.
    pub fn emit_with(&self, container: &Container, action: &str, further: &[(&str, String)]) {
        let record = container.record();
        let mut attributes = event_attributes(record.config.labels.clone(), &record.name, &record.config.image);
        attributes.extend(further.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));

        // The action of an exec includes its command line, which can contain secrets.
        let event = action.split(':').next();
        tracing::debug!(parent: &container.span(), event, "publishing an event");
        self.events.local(Kind::Container, action, &container.id, attributes);
    }
}

/// Derives a task ID from a container's ID, for components that identify their users by task.
pub fn task_id(id: &str) -> TaskId {
    let number = id.get(..32).and_then(|half| u128::from_str_radix(half, 16).ok());
    TaskId(number.unwrap_or_default().to_be_bytes())
}

/// Runs file operations on a thread that may block. `doing` completes the message "cannot …".
async fn on_disk<T: Send + 'static>(
    doing: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let result = tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(error.into()));
    result.map_err(|error| Error::Failed(format!("cannot {doing}: {error}")))
}

/// Returns a text field of Docker's API, in which an empty string means that the field is not set.
fn given(text: &Option<String>) -> Option<&str> {
    text.as_deref().filter(|text| !text.is_empty())
}
