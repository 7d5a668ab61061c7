//! One mount of a standalone container, as it is stored in the container's record.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::service::container::{VolumeName, VolumeOptions};
use shoal_containers::{ContainerSpec, FileSystem, Mount, MountSource};

use crate::container::config::Propagation;
use crate::container::description::{ShownSource, mount_point};
use crate::volumes::driver::Driver;

/// A validated mount. It does not change after its container has been created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountPoint {
    /// The normalized absolute path in the container.
    pub(super) target: String,
    pub(super) is_read_only: bool,
    /// The options of `--volume` as the user wrote them, such as `ro,z`.
    pub(super) mode: String,
    pub(super) source: Source,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Source {
    Bind(Bind),
    Volume(Volume),
    Tmpfs(Tmpfs),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Bind {
    pub(super) path: PathBuf,
    pub(super) propagation: Propagation,
    /// Whether a missing source is created as a directory.
    pub(super) creates_source: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Volume {
    pub(super) name: VolumeName,
    /// This is stored so that a container can mount a share while its node is locked, and after it has left.
    pub(super) driver: Driver,
    /// The directory on the host. It is empty for the volume of a plugin, which chooses a path for each mount.
    pub(super) path: PathBuf,
    pub(super) is_anonymous: bool,
    /// Whether an empty volume is filled from the image.
    pub(super) copies: bool,
    pub(super) subpath: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tmpfs {
    pub(super) bytes_max: Option<u64>,
    pub(super) mode: Option<u32>,
    /// Further mount options, such as `exec` and `uid=1000`.
    pub(super) options: Vec<String>,
    /// Whether the mount comes from `--mount` instead of `--tmpfs`.
    pub(super) is_listed: bool,
}

impl MountPoint {
    /// Returns `false` for the mounts of `--tmpfs`, which Docker omits from a container's `Mounts`.
    pub fn is_listed(&self) -> bool {
        !matches!(self.source, Source::Tmpfs(Tmpfs { is_listed: false, .. }))
    }

    /// Returns the mount in the format of `docker inspect`.
    pub(crate) fn show(&self) -> bollard::models::MountPoint {
        let source = match &self.source {
            Source::Bind(bind) => ShownSource::Bind { path: &bind.path, propagation: bind.propagation },
            Source::Volume(Volume { path, name, driver, .. }) => {
                ShownSource::Volume { path, name: Some(name.as_str()), driver: driver.name() }
            }
            Source::Tmpfs(_) => ShownSource::Tmpfs,
        };
        mount_point(source, &self.target, &self.mode, self.is_read_only)
    }

    pub(super) fn volume(&self) -> Option<&Volume> {
        match &self.source {
            Source::Volume(volume) => Some(volume),
            Source::Bind(_) | Source::Tmpfs(_) => None,
        }
    }

    pub fn is_anonymous_volume(&self) -> bool {
        self.volume().is_some_and(|volume| volume.is_anonymous)
    }

    /// Adds the mount to a container's spec.
    pub(super) fn apply(self, spec: &mut ContainerSpec) {
        let source = match self.source {
            Source::Bind(bind) => match bind.propagation {
                Propagation::Unset | Propagation::Private | Propagation::Rprivate => MountSource::Bind(bind.path),
                // The runtime cannot make a shared mount read-only, so a read-only mount only receives mounts.
                Propagation::Shared | Propagation::Rshared if !self.is_read_only => {
                    spec.shared_mounts.push(self.target.clone());
                    MountSource::BindSlave(bind.path)
                }
                _ => MountSource::BindSlave(bind.path),
            },
            Source::Volume(volume) => {
                spec.subpaths.extend(volume.subpath.map(|subpath| (self.target.clone(), subpath)));
                let from = match volume.driver {
                    Driver::FileSystem(VolumeOptions { kind, device, options }) => {
                        Some(FileSystem { kind, device, options })
                    }
                    Driver::Directory | Driver::Plugin(_) => None,
                };
                MountSource::Volume { directory: volume.path, copy: volume.copies, from }
            }
            Source::Tmpfs(tmpfs) => {
                if !tmpfs.options.is_empty() {
                    spec.tmpfs_options.insert(self.target.clone(), tmpfs.options);
                }
                MountSource::Tmpfs { bytes_max: tmpfs.bytes_max, mode: tmpfs.mode }
            }
        };
        spec.mounts.push(Mount { target: self.target, readonly: self.is_read_only, source });
    }
}
