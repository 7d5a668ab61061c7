//! Converts mounts between Docker's format and shoal's.

use std::collections::{BTreeMap, HashMap};

use bollard::models::{
    Mount as DockerMount, MountBindOptions, MountBindOptionsPropagationEnum as Propagation, MountTmpfsOptions,
    MountType, MountVolumeOptions, MountVolumeOptionsDriverConfig,
};
use shoal_cluster::intent::model::service::container::{Mount, MountSource, VolumeName, VolumeOptions};
use shoal_engine::container::signed;

use super::accept::{map, sample, text};
use super::driver::names_plugin;
use super::refuse::check;
use crate::http::spec_error::AcceptError;

/// The field that holds the options of a network share.
const OPTIONS: &str = "DriverConfig.Options";

/// Validates and converts a mount.
pub(super) fn accept(mount: DockerMount) -> Result<Mount, AcceptError> {
    refuse(&mount)?;
    let invalid = |field, reason: &str| AcceptError::Invalid { field, reason: reason.to_owned() };
    let target = without_dots(text("Mounts.Target", mount.target)?.unwrap_or_default());
    let source = text("Mounts.Source", mount.source)?;
    let source = match mount.typ {
        Some(MountType::BIND) => {
            let path = without_dots(source.unwrap_or_default());
            sample("Mounts.Source", &path)?;
            match mount.bind_options.and_then(|options| options.propagation) {
                Some(Propagation::RSLAVE | Propagation::SLAVE | Propagation::RSHARED | Propagation::SHARED) => {
                    MountSource::BindSlave(path)
                }
                _ => MountSource::Bind(path),
            }
        }
        Some(MountType::VOLUME) => {
            let options = mount.volume_options.unwrap_or_default();
            let name = source.map(|name| VolumeName::new(&name)).transpose();
            MountSource::Volume {
                name: name.map_err(|error| invalid("Mounts.Source", &error.to_string()))?,
                no_copy: options.no_copy.unwrap_or_default(),
                labels: map("VolumeOptions.Labels", options.labels)?,
            }
        }
        Some(MountType::TMPFS) if source.is_some() => return Err(invalid("Mounts.Source", "a tmpfs has no source")),
        Some(MountType::TMPFS) => tmpfs(&mount.tmpfs_options.unwrap_or_default())?,
        Some(MountType::CLUSTER | MountType::IMAGE | MountType::NPIPE) | None => {
            return Err(invalid("Mounts.Type", "expected bind, volume or tmpfs"));
        }
    };

    Ok(Mount { target, read_only: mount.read_only.unwrap_or_default(), source })
}

/// Resolves `.` and `..` in an absolute path, as Docker does. Other paths keep their spelling.
fn without_dots(path: String) -> String {
    let has_dots = path.split('/').any(|part| matches!(part, "." | ".."));
    if has_dots && path.starts_with('/') { shoal_api::paths::clean(&path) } else { path }
}

fn tmpfs(options: &MountTmpfsOptions) -> Result<MountSource, AcceptError> {
    let negative = |field| move |_| AcceptError::Invalid { field, reason: "it is negative or too large".to_owned() };
    let bytes = u64::try_from(options.size_bytes.unwrap_or_default()).map_err(negative("TmpfsOptions.SizeBytes"))?;
    let mode = options.mode.map(u32::try_from).transpose().map_err(negative("TmpfsOptions.Mode"))?;
    // Zero means that the option is not set.
    Ok(MountSource::Tmpfs { bytes_max: (bytes > 0).then_some(bytes), mode: mode.filter(|mode| *mode > 0) })
}

/// Rejects unsupported mount options, and options that belong to another mount type.
fn refuse(mount: &DockerMount) -> Result<(), AcceptError> {
    let bind = mount.bind_options.clone().unwrap_or_default();
    let is = |kind| mount.typ == Some(kind);
    check(&[
        (is(MountType::CLUSTER), "--mount type=cluster", "Mounts.Type"),
        (is(MountType::IMAGE), "--mount type=image", "Mounts.Type"),
        (is(MountType::NPIPE), "--mount type=npipe", "Mounts.Type"),
        (bind.non_recursive == Some(true), "--mount bind-recursive=disabled", "BindOptions.NonRecursive"),
        (bind.create_mountpoint == Some(true), "creating the source of a bind mount", "BindOptions.CreateMountpoint"),
        (
            bind.read_only_non_recursive == Some(true),
            "--mount bind-recursive=writable",
            "BindOptions.ReadOnlyNonRecursive",
        ),
        (
            bind.read_only_force_recursive == Some(true),
            "--mount bind-recursive=readonly",
            "BindOptions.ReadOnlyForceRecursive",
        ),
        (mount.image_options.is_some(), "--mount image-subpath", "ImageOptions"),
    ])?;

    let misplaced = (mount.bind_options.is_some() && !is(MountType::BIND))
        || (mount.volume_options.is_some() && !is(MountType::VOLUME))
        || (mount.tmpfs_options.is_some() && !is(MountType::TMPFS));

    if misplaced {
        return Err(AcceptError::Invalid {
            field: "Mounts",
            reason: "it has options for another mount type".to_owned(),
        });
    }
    Ok(())
}

/// Returns the user and group of each tmpfs that does not belong to root, by mount target.
pub(super) fn tmpfs_owners(mounts: &[DockerMount]) -> Result<BTreeMap<String, (u32, u32)>, AcceptError> {
    let mut owners = BTreeMap::new();
    for mount in mounts {
        let mut owner = (0, 0);
        for option in mount.tmpfs_options.iter().flat_map(|tmpfs| tmpfs.options.iter().flatten()) {
            let id = option.get(1).and_then(|id| id.parse::<u32>().ok());
            match (option.first().map(String::as_str), id) {
                (Some("uid"), Some(uid)) => owner.0 = uid,
                (Some("gid"), Some(gid)) => owner.1 = gid,
                _ => check(&[(true, "--mount tmpfs-options", "TmpfsOptions.Options")])?,
            }
        }
        if owner != (0, 0) {
            owners.insert(without_dots(mount.target.clone().unwrap_or_default()), owner);
        }
    }
    Ok(owners)
}

/// Adds the owners to tmpfs mounts in Docker's format.
pub(super) fn show_tmpfs_owners(mounts: &mut [DockerMount], owners: &BTreeMap<String, (u32, u32)>) {
    for mount in mounts {
        if let Some((uid, gid)) = mount.target.as_ref().and_then(|target| owners.get(target)) {
            let options = [("uid", uid), ("gid", gid)].map(|(name, id)| vec![name.to_owned(), id.to_string()]);
            mount.tmpfs_options.get_or_insert_default().options = Some(options.into());
        }
    }
}

/// Returns the subpaths of volumes, by mount target.
pub(super) fn subpaths(mounts: &[DockerMount]) -> BTreeMap<String, String> {
    let subpath = |mount: &DockerMount| mount.volume_options.as_ref()?.subpath.clone().filter(|path| !path.is_empty());
    mounts.iter().filter_map(|mount| mount.target.clone().map(without_dots).zip(subpath(mount))).collect()
}

/// Adds the subpaths to mounts in Docker's format.
pub(super) fn show_subpaths(mounts: &mut [DockerMount], subpaths: &BTreeMap<String, String>) {
    for mount in mounts {
        if let Some(subpath) = mount.target.as_ref().and_then(|target| subpaths.get(target)) {
            mount.volume_options.get_or_insert_default().subpath = Some(subpath.clone());
        }
    }
}

/// Returns the name and `local` driver options of a mount's volume, if the volume is a network share.
pub(super) fn volume_options(mount: &DockerMount) -> Result<Option<(VolumeName, VolumeOptions)>, AcceptError> {
    let invalid = |reason: String| AcceptError::Invalid { field: OPTIONS, reason };
    let driver = mount.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
    let driver = driver.filter(|driver| !names_plugin(driver.name.as_deref()));
    let Some(options) = share_options(driver.and_then(|driver| driver.options.clone()))? else { return Ok(None) };
    let name = mount.source.as_deref().ok_or_else(|| invalid("only named volumes can have options".to_owned()))?;
    Ok(Some((VolumeName::new(name).map_err(|error| invalid(error.to_string()))?, options)))
}

/// Parses the options of Docker's `local` volume driver. Returns `None` if there are no options.
pub(crate) fn share_options(given: Option<HashMap<String, String>>) -> Result<Option<VolumeOptions>, AcceptError> {
    let options = shoal_engine::volumes::driver::mount_options(map(OPTIONS, given)?);
    options.map_err(|reason| AcceptError::Invalid { field: OPTIONS, reason })
}

/// Converts the options of a share to Docker's format.
pub(crate) fn show_share(options: &VolumeOptions) -> HashMap<String, String> {
    let VolumeOptions { kind, device, options } = options.clone();
    let given = [("type", kind), ("device", device), ("o", options)].into_iter().filter(|(_, value)| !value.is_empty());
    given.map(|(option, value)| (option.to_owned(), value)).collect()
}

fn show_driver(options: &VolumeOptions) -> MountVolumeOptionsDriverConfig {
    MountVolumeOptionsDriverConfig { name: Some("local".to_owned()), options: Some(show_share(options)) }
}

/// Converts a mount to Docker's format, including the driver options if its volume is a share.
pub(super) fn show(mount: &Mount, elsewhere: &BTreeMap<VolumeName, VolumeOptions>) -> DockerMount {
    let shown = DockerMount {
        target: Some(mount.target.clone()),
        read_only: mount.read_only.then_some(true),
        ..DockerMount::default()
    };

    match &mount.source {
        MountSource::Bind(path) => DockerMount { typ: Some(MountType::BIND), source: Some(path.clone()), ..shown },
        MountSource::BindSlave(path) => {
            let options = MountBindOptions { propagation: Some(Propagation::RSLAVE), ..MountBindOptions::default() };
            DockerMount { typ: Some(MountType::BIND), source: Some(path.clone()), bind_options: Some(options), ..shown }
        }
        MountSource::Volume { name, no_copy, labels } => {
            let options = MountVolumeOptions {
                no_copy: no_copy.then_some(true),
                labels: (!labels.is_empty())
                    .then(|| labels.iter().map(|(key, value)| (key.clone(), value.clone())).collect()),
                driver_config: name.as_ref().and_then(|name| elsewhere.get(name)).map(show_driver),
                ..MountVolumeOptions::default()
            };
            DockerMount {
                typ: Some(MountType::VOLUME),
                source: name.as_ref().map(ToString::to_string),
                volume_options: (options != MountVolumeOptions::default()).then_some(options),
                ..shown
            }
        }
        MountSource::Tmpfs { bytes_max, mode } => {
            let options =
                MountTmpfsOptions { size_bytes: bytes_max.map(signed), mode: mode.map(i64::from), options: None };
            DockerMount {
                typ: Some(MountType::TMPFS),
                tmpfs_options: (options != MountTmpfsOptions::default()).then_some(options),
                ..shown
            }
        }
    }
}
