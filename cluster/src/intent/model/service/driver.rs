//! Volume drivers, and the propagation modes that a plugin needs to run as a task.
//!
//! Both are stored next to the mounts, by mount target, because the encoding of a mount cannot grow. See
//! `docs/internals/storage.md#volume-plugins`.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;

use serde::{Deserialize, Serialize};

use super::SpecError;
use super::container::{ContainerOptions, Mount, MountSource, VolumeName};
use crate::limits::{DRIVER_NAME_BYTES_MAX, VALUE_BYTES_MAX};

/// The plugin that provides a volume, and the options with which the plugin creates the volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDriver {
    /// The name as the operator wrote it, such as `rclone` or `vieux/sshfs:latest`.
    pub name: String,
    pub options: BTreeMap<String, String>,
}

/// A propagation mode other than `rprivate` and `rslave`, which [`MountSource`] expresses by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Propagation {
    Private,
    Slave,
    Shared,
    RecursivelyShared,
}

impl Propagation {
    /// Returns `true` if mounts that the container creates appear on the host.
    pub fn is_shared(self) -> bool {
        matches!(self, Self::Shared | Self::RecursivelyShared)
    }
}

impl VolumeDriver {
    /// Returns the name of the plugin's socket or spec file, without its extension. Stack files often name a plugin by
    /// its image, so the repository and the tag are ignored.
    pub fn plugin(&self) -> &str {
        let last = self.name.rsplit('/').next().unwrap_or_default();
        last.split(':').next().unwrap_or_default()
    }

    /// Rejects a name that cannot belong to a plugin, and options that are too long.
    pub fn check(&self) -> Result<(), SpecError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-/:".contains(&byte);
        let is_valid =
            self.name.len() <= DRIVER_NAME_BYTES_MAX && self.name.bytes().all(is_allowed) && is_plugin(self.plugin());

        let reason = if !is_valid {
            let name: String = self.name.chars().take(DRIVER_NAME_BYTES_MAX).collect();
            format!(
                "{name:?} is not a plugin name: use up to {DRIVER_NAME_BYTES_MAX} letters, digits, \"_\", \
                 \".\" and \"-\""
            )
        } else if self.weight() > VALUE_BYTES_MAX / 4 {
            format!("the options for {} are too long", self.name)
        } else {
            return Ok(());
        };
        Err(SpecError::Option { what: "volume driver", reason })
    }

    fn weight(&self) -> usize {
        self.name.len() + self.options.iter().map(|(key, value)| key.len() + value.len() + 16).sum::<usize>()
    }
}

/// Returns `true` if a file name without its extension is a valid plugin name.
pub fn is_plugin(name: &str) -> bool {
    name.len() <= DRIVER_NAME_BYTES_MAX
        && name != "local"
        && name.starts_with(|letter: char| letter.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

impl ContainerOptions {
    /// Returns the mounted volumes that plugins provide, each with its mount and its driver.
    pub fn plugin_volumes(&self) -> impl Iterator<Item = (&Mount, &VolumeName, &VolumeDriver)> {
        self.mounts.iter().filter_map(|mount| {
            let MountSource::Volume { name: Some(name), .. } = &mount.source else { return None };
            Some((mount, name, self.volume_drivers.get(&mount.target)?))
        })
    }

    /// Returns the driver of a mounted volume, unless the volume is local or a share. The name may be the expansion of
    /// a template.
    pub fn driver_of(&self, volume: &VolumeName) -> Option<&VolumeDriver> {
        let expands = |name| self.varying_template(name).is_some_and(|template| template.matches(volume));
        let exact = self.plugin_volumes().find(|(_, name, _)| *name == volume);
        exact.or_else(|| self.plugin_volumes().find(|(_, name, _)| expands(name))).map(|(.., driver)| driver)
    }

    pub(super) fn check_drivers(&self) -> Result<(), SpecError> {
        let invalid = |reason: String| Err(SpecError::Option { what: "mount", reason });
        if self.plugin_volumes().count() != self.volume_drivers.len() {
            return invalid("only named volumes can have a driver: add source=NAME".into());
        }

        for mount in &self.mounts {
            let MountSource::Volume { name: Some(name), .. } = &mount.source else { continue };
            let driver = self.volume_drivers.get(&mount.target);
            if driver != self.driver_of(name) || (driver.is_some() && self.volume_options.contains_key(name)) {
                return invalid(format!("the volume {name} is mounted with different drivers or options"));
            }
            driver.map(VolumeDriver::check).transpose()?;
        }

        let is_bind = |mount: &&Mount| matches!(mount.source, MountSource::Bind(_) | MountSource::BindSlave(_));
        let binds = self.mounts.iter().filter(is_bind);
        if binds.filter(|mount| self.propagation.contains_key(&mount.target)).count() != self.propagation.len() {
            return invalid("only bind mounts can have a propagation mode".into());
        }
        Ok(())
    }

    pub(super) fn drivers_weight(&self) -> usize {
        let drivers = self.volume_drivers.iter().map(|(target, driver)| target.len() + driver.weight() + 16);
        drivers.chain(self.propagation.keys().map(|target| target.len() + 16)).sum()
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;
    use alloc::vec;

    use super::*;

    fn driver(name: &str) -> VolumeDriver {
        VolumeDriver { name: name.into(), options: BTreeMap::new() }
    }

    #[test]
    fn plugin_name_is_a_plain_file_name() {
        for (name, plugin) in [("rclone", "rclone"), ("rclone:latest", "rclone"), ("host:5000/a/sshfs:1", "sshfs")] {
            assert_eq!((driver(name).plugin(), driver(name).check()), (plugin, Ok(())));
        }
        for name in ["", "..", "a/..", "a/", "a b", "local", "a\n", &"a".repeat(DRIVER_NAME_BYTES_MAX + 1)] {
            assert!(driver(name).check().is_err(), "{name:?}");
        }
    }

    #[test]
    fn volume_has_one_driver() {
        let mount = Mount::volume(VolumeName::new("data").unwrap());
        let mut options = ContainerOptions { mounts: vec![mount.clone()], ..ContainerOptions::default() };
        options.volume_drivers.insert("/data".into(), driver("rclone"));
        assert_eq!(options.check_drivers(), Ok(()));

        options.mounts.push(Mount { target: "/again".into(), ..mount });
        assert!(options.check_drivers().unwrap_err().to_string().contains("different drivers"));

        options.mounts.clear();
        assert!(options.check_drivers().unwrap_err().to_string().contains("only named volumes"));
    }
}
