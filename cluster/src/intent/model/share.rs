//! Shares are volumes that were created with mount options, such as NFS exports. They do not belong to any node.
//!
//! When a service that mounts a share is written, the share's options are copied into its spec. See
//! `docs/guides/containers.md#mounts-and-volumes`.

use alloc::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::service::container::{VolumeName, VolumeOptions};
use super::service::driver::VolumeDriver;
use crate::intent::key::{Key, Kind};
use crate::intent::{Entry, Intent};
use crate::wire::extension::{self, Extensible, Field, extension_field};

impl Extensible for VolumeOptions {}

/// The value of a share's register. It has either mount options or, for the volume of a plugin, a driver.
///
/// An older release sees the volume of a plugin as a share without a device, and refuses to mount it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDefinition {
    pub options: VolumeOptions,
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub driver: Option<VolumeDriver>,
}

impl Extensible for VolumeDefinition {
    const EXTENSIONS: &'static [Field<Self>] = &[extension_field!(1, since 6, driver)];
}

impl Intent {
    /// Returns the mount options of each share.
    pub fn shares(&self) -> BTreeMap<VolumeName, VolumeOptions> {
        let shares = self.definitions().filter(|(_, definition)| definition.driver.is_none());
        shares.map(|(name, definition)| (name, definition.options)).collect()
    }

    /// Returns the driver of each volume that an operator has created with a plugin.
    pub fn plugin_volumes(&self) -> BTreeMap<VolumeName, VolumeDriver> {
        self.definitions().filter_map(|(name, definition)| Some((name, definition.driver?))).collect()
    }

    fn definitions(&self) -> impl Iterator<Item = (VolumeName, VolumeDefinition)> {
        let from_first = self.registers.range(Key { kind: Kind::Share.number(), name: "".into() }..);
        let shares = from_first.take_while(|(key, _)| key.kind() == Some(Kind::Share));

        shares.filter_map(|(key, register)| {
            let (definition, _) = extension::decode(register.winner()?.value.as_ref()?).ok()?;
            Some((VolumeName::new(&key.name).ok()?, definition))
        })
    }

    /// Records the driver of a plugin's volume. [`Self::write_share`] removes the record.
    pub fn write_plugin_volume(&mut self, wall_ms: u64, name: &VolumeName, driver: VolumeDriver) -> Entry {
        let value = extension::encode(&VolumeDefinition { options: VolumeOptions::default(), driver: Some(driver) });
        self.write(wall_ms, Key { kind: Kind::Share.number(), ..Key::volume(name) }, Some(value))
    }

    /// Writes a share, or removes it if `options` is `None`.
    pub fn write_share(&mut self, wall_ms: u64, name: &VolumeName, options: Option<&VolumeOptions>) -> Entry {
        self.write(wall_ms, Key { kind: Kind::Share.number(), ..Key::volume(name) }, options.map(extension::encode))
    }
}
