//! Manages the volumes, bind mounts and tmpfs mounts of standalone containers, from their creation to their removal.
//!
//! The shim mounts everything in its own mount namespace, so only the mounts of plugins need to be undone. See
//! `docs/internals/storage.md#local-volumes`.

mod parse;
mod point;
mod tmpfs;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_cluster::{NodeId, Views};
use shoal_containers::{ContainerSpec, Runtime};
use tokio::sync::{OwnedRwLockReadGuard, watch};

use self::parse::Request;
pub use self::point::MountPoint;
use self::point::{Bind, Source, Volume};
use super::Error;
use crate::container::config::{ContainerConfig, HostConfig};
use crate::container::docker_paths;
use crate::events::{Events, Kind};
use crate::executor::socket;
use crate::volumes::driver::Driver;
use crate::volumes::local::Placement;
use crate::volumes::plugins::Failure;
use crate::volumes::{VolumeError, Volumes};

/// How long the exit of a container waits for its plugins' Unmount calls. The calls continue afterwards.
const UNMOUNT_WAIT: Duration = Duration::from_secs(15);

/// The mounts of all standalone containers. Calls about the same container must not overlap.
#[derive(Debug)]
pub struct Mounts {
    volumes: Arc<Volumes>,
    api_socket: PathBuf,
    events: Arc<Events>,
    cluster: Mutex<Option<(NodeId, watch::Receiver<Arc<Views>>)>>,
}

/// Delays snapshots of a container's volumes until it is dropped. A snapshot can pause only running containers.
#[derive(Debug)]
pub struct Starting {
    _gates: Vec<OwnedRwLockReadGuard<()>>,
}

impl Mounts {
    pub fn new(volumes: Arc<Volumes>, runtime: Runtime, api_socket: PathBuf, events: Arc<Events>) -> Arc<Self> {
        volumes.standalone_runtime.get_or_init(|| runtime);
        Arc::new(Self { volumes, api_socket, events, cluster: Mutex::default() })
    }

    /// Makes the cluster's volumes and shares available to containers.
    pub fn follow(&self, own: NodeId, views: watch::Receiver<Arc<Views>>) {
        *self.cluster.lock() = Some((own, views));
    }

    /// Validates the mounts of a new container, creates its volumes, and protects them until [`Self::release`].
    ///
    /// `inherited` has the mounts of each container in `VolumesFrom`, and whether they become read-only. A failure
    /// leaves no reference and no anonymous volume behind.
    pub async fn resolve(
        self: &Arc<Self>,
        id: &str,
        config: &ContainerConfig,
        host: &HostConfig,
        inherited: Vec<(Vec<MountPoint>, Option<bool>)>,
    ) -> Result<Vec<MountPoint>, Error> {
        let requests = parse::requests(config, host, inherited)?;
        for request in &requests {
            if let Source::Bind(Bind { path, creates_source: false, .. }) = &request.point.source
                && !docker_paths::has_substitute(path)
                && !source_exists(path).await?
            {
                return Err(missing_source(path));
            }
        }

        let mut points = Vec::new();
        for request in requests {
            match self.provide(id, request).await {
                Ok(point) => points.push(point),
                Err(error) => {
                    // A failure of the cleanup has been logged.
                    let _ = self.release(id, &points, true).await;
                    return Err(error);
                }
            }
        }
        Ok(points)
    }

    /// Fails if a container with the read-only socket would get the full socket through one of its mounts.
    pub(super) async fn check_restricted(&self, points: &[MountPoint]) -> Result<(), Error> {
        let api_socket = real_path(&self.api_socket).await;
        for point in points {
            if let Source::Bind(bind) = &point.source {
                let checked = socket::check_bind(&real_path(&bind.path).await, &api_socket);
                checked.map_err(|error| Error::Invalid(error.to_string()))?;
            }
        }
        Ok(())
    }

    /// Prepares a container's mounts and adds them to its spec. After a success, [`Self::unmount`] must follow.
    pub async fn mount(
        self: &Arc<Self>,
        id: &str,
        points: &[MountPoint],
        spec: &mut ContainerSpec,
    ) -> Result<Starting, Error> {
        self.volumes.references.set_mounted(id, true);
        for point in points {
            match self.prepare(id, point.clone()).await {
                Ok(point) => point.apply(spec),
                Err(error) => {
                    self.unmount(id, &[]).await;
                    return Err(error);
                }
            }
        }

        docker_paths::substitute(spec, &self.api_socket, self.volumes.directory());
        let gates = self.volumes.gates.enter(&self.volumes.gates_of(&spec.mounts)).await;

        for point in points {
            let Some(volume) = point.volume() else { continue };
            let is_writable = if point.is_read_only { "false" } else { "true" };
            let details =
                [("container", id), ("destination", &point.target), ("read/write", is_writable), ("propagation", "")];
            self.emit("mount", volume, &details);
        }
        Ok(Starting { _gates: gates })
    }

    /// Unmounts a container's volumes. Does nothing if they are not mounted.
    pub async fn unmount(self: &Arc<Self>, id: &str, points: &[MountPoint]) {
        if !self.volumes.references.set_mounted(id, false) {
            return;
        }

        let unmounted = self.volumes.plugins.release_containers(&|container| container == id);
        let _ = tokio::time::timeout(UNMOUNT_WAIT, unmounted).await;
        for volume in points.iter().filter_map(MountPoint::volume) {
            self.emit("unmount", volume, &[("container", id)]);
        }
    }

    /// Releases the volumes of a container that is being removed. A volume that another container uses always stays.
    ///
    /// Returns an error if an anonymous volume cannot be removed. All volumes are released nevertheless.
    pub async fn release(
        self: &Arc<Self>,
        id: &str,
        points: &[MountPoint],
        remove_anonymous: bool,
    ) -> Result<(), Error> {
        self.unmount(id, points).await;
        self.volumes.references.remove(id);

        let mut result = Ok(());
        for point in points {
            let Some(volume) = point.volume().filter(|volume| volume.is_anonymous) else { continue };
            let released = if remove_anonymous && self.volumes.references.count(&volume.name) == 0 {
                self.remove(volume).await
            } else {
                let name = volume.name.clone();
                self.blocking(move |volumes| volumes.disown(&name)).await
            };

            if let Err(error) = released {
                tracing::warn!(container = id, %error, "cannot release an anonymous volume");
                // A conflict means that another container has begun to use the volume.
                if remove_anonymous && !matches!(error, Error::Conflict(_)) {
                    result = Err(Error::Failed(format!(
                        "removed the container, but not its volume {}: {error}",
                        volume.name
                    )));
                }
            }
        }
        result
    }

    /// Updates the stored paths of volumes, because the data directory may have moved.
    pub(super) fn update_paths(&self, points: &mut [MountPoint]) {
        for point in points {
            if let Source::Volume(volume) = &mut point.source
                && volume.driver.plugin().is_none()
            {
                volume.path = self.volumes.path(volume.name.as_str());
            }
        }
    }

    /// Restores the references of all containers at startup, and cleans up after interrupted operations. Each entry
    /// has a container's ID, its mounts, and whether it is running.
    pub async fn recover(self: &Arc<Self>, containers: Vec<(String, Vec<MountPoint>, bool)>) {
        let mut running = BTreeSet::new();
        for (id, points, is_running) in containers {
            for volume in points.iter().filter_map(MountPoint::volume) {
                // This cannot fail, because nothing has reserved a volume yet.
                let _ = self.volumes.references.add(&id, &volume.name);
            }
            if is_running {
                self.volumes.references.set_mounted(&id, true);
                running.insert(id);
            }
        }

        drop(self.volumes.plugins.release_containers(&|container| !running.contains(container)));
        let volumes = Arc::clone(&self.volumes);
        let _ = tokio::task::spawn_blocking(move || volumes.remove_abandoned()).await;
    }

    /// Finds or creates the volume of a mount, if it has one.
    async fn provide(&self, id: &str, request: Request) -> Result<MountPoint, Error> {
        let Request { mut point, wanted } = request;
        let Source::Volume(volume) = &mut point.source else { return Ok(point) };

        // The reference comes first, so that the volume cannot be removed or moved after it was found.
        self.volumes.references.add(id, &volume.name)?;
        let Some(mut wanted) = wanted else { return Ok(point) };
        wanted.owner = volume.is_anonymous.then(|| id.to_owned());
        let provided = self.volumes.provide(&wanted, self.placement()).await?;

        volume.driver = provided.driver;
        if volume.driver.plugin().is_none() {
            volume.path = self.volumes.path(volume.name.as_str());
        }
        if provided.is_new {
            self.emit("create", volume, &[]);
        }
        Ok(point)
    }

    /// Makes the source of a mount available, and returns the mount with its current path on the host.
    async fn prepare(&self, id: &str, mut point: MountPoint) -> Result<MountPoint, Error> {
        match &mut point.source {
            Source::Bind(bind) => self.prepare_bind(bind).await?,
            Source::Volume(volume) => volume.path = self.prepare_volume(id, volume).await?,
            Source::Tmpfs(_) => {}
        }
        Ok(point)
    }

    async fn prepare_bind(&self, bind: &Bind) -> Result<(), Error> {
        let path = &bind.path;
        // A directory in the place of a socket would keep its daemon from starting.
        if docker_paths::has_substitute(path) || *path == self.api_socket || source_exists(path).await? {
            return Ok(());
        }
        if !bind.creates_source {
            return Err(missing_source(path));
        }

        let created = tokio::fs::create_dir_all(path).await;
        created.map_err(|error| Error::Failed(format!("cannot create the mount source {}: {error}", path.display())))
    }

    async fn prepare_volume(&self, id: &str, volume: &Volume) -> Result<PathBuf, Error> {
        let name = &volume.name;
        let path = self.volumes.path(name.as_str());
        match &volume.driver {
            Driver::FileSystem(_) => Ok(path),
            Driver::Plugin(driver) => {
                let mounted = self.volumes.plugins.mount_for_container(id, name, driver).await;
                mounted.map_err(|error| Error::Failed(error.to_string()))
            }
            Driver::Directory if !exists(&path).await => Err(Error::Conflict(format!(
                "volume {name} no longer exists: restore it with `shoal volume import`, or create an empty volume with \
                 `shoal volume create {name}`"
            ))),
            Driver::Directory => {
                let name = name.clone();
                let placement = self.placement();
                self.blocking(move |volumes| volumes.check_current(&name, placement.as_ref())).await?;
                Ok(path)
            }
        }
    }

    /// Removes an anonymous volume, unless it has become a volume of the cluster.
    async fn remove(&self, volume: &Volume) -> Result<(), Error> {
        let name = volume.name.clone();
        if let Driver::Plugin(driver) = &volume.driver {
            let _reserved = self.volumes.references.reserve(&name)?;
            self.volumes.plugins.remove(&name, driver).await.map_err(VolumeError::from)?;
        } else if self.volumes.is_local(&name) {
            // A backup of the node would fail if the volume disappeared while it is being copied.
            let _gates = self.volumes.gates.enter(&BTreeSet::from([name.clone()])).await;
            self.blocking(move |volumes| volumes.remove(&name)).await?;
        } else {
            return Ok(());
        }

        self.emit("destroy", volume, &[]);
        Ok(())
    }

    fn placement(&self) -> Option<Placement> {
        let (own, views) = self.cluster.lock().clone()?;
        let views = Arc::clone(&views.borrow());
        Placement::new(own, views)
    }

    async fn blocking(
        &self,
        work: impl FnOnce(&Volumes) -> Result<(), VolumeError> + Send + 'static,
    ) -> Result<(), Error> {
        let volumes = Arc::clone(&self.volumes);
        let done = tokio::task::spawn_blocking(move || work(&volumes)).await;
        Ok(done.map_err(|error| Error::failed(&error))??)
    }

    fn emit(&self, action: &str, volume: &Volume, details: &[(&str, &str)]) {
        let mut attributes = BTreeMap::from([("driver".to_owned(), volume.driver.name().to_owned())]);
        attributes.extend(details.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())));
        self.events.local(Kind::Volume, action, volume.name.as_str(), attributes);
    }
}

impl From<VolumeError> for Error {
    fn from(error: VolumeError) -> Self {
        let message = error.to_string();
        match error {
            VolumeError::TooLarge => Self::Invalid(message),
            VolumeError::TooMany | VolumeError::Missing { .. } | VolumeError::Conflict(_) => Self::Conflict(message),
            // Clients take a 404 from `create` to mean that they must pull the image.
            VolumeError::Plugin(error) if matches!(error.failure, Failure::NotFound(_)) => Self::Invalid(message),
            VolumeError::Plugin(_) | VolumeError::Io { .. } => Self::Failed(message),
        }
    }
}

/// Resolves the links in a path, if it exists.
async fn real_path(path: &Path) -> PathBuf {
    tokio::fs::canonicalize(path).await.unwrap_or_else(|_| path.to_owned())
}

async fn source_exists(path: &Path) -> Result<bool, Error> {
    shoal_sys::host_path::exists(path).await.map_err(|error| Error::failed(&error))
}

async fn exists(path: &Path) -> bool {
    tokio::fs::metadata(path).await.is_ok()
}

fn missing_source(path: &Path) -> Error {
    Error::Invalid(format!("invalid mount config: bind source path does not exist: {}", path.display()))
}
