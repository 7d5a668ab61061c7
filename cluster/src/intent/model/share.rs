//! Shares: volumes that were created with options, such as those of NFS. They are on no node.
//!
//! A service that names one gets its options when it is written. See `docs/containers.md#mounts-and-volumes`.

use alloc::collections::BTreeMap;

use super::service::container::{VolumeName, VolumeOptions};
use crate::intent::key::{Key, Kind};
use crate::intent::{Entry, Intent};
use crate::wire::extension::{self, Extensible};

/// The format that brought them.
pub const SHARES_FORMAT: u16 = 4;

impl Extensible for VolumeOptions {}

impl Intent {
    /// Returns how each share is mounted.
    pub fn shares(&self) -> BTreeMap<VolumeName, VolumeOptions> {
        let from_first = self.registers.range(Key { kind: Kind::Share.number(), name: "".into() }..);
        let shares = from_first.take_while(|(key, _)| key.kind() == Some(Kind::Share));
        let read = shares.filter_map(|(key, register)| {
            let (options, _) = extension::decode(register.winner()?.value.as_ref()?).ok()?;
            Some((VolumeName::new(&key.name).ok()?, options))
        });
        read.collect()
    }

    /// Writes a share, or without options a tombstone over it.
    pub fn write_share(&mut self, wall_ms: u64, name: &VolumeName, options: Option<&VolumeOptions>) -> Entry {
        self.write(wall_ms, Key { kind: Kind::Share.number(), ..Key::volume(name) }, options.map(extension::encode))
    }
}
