//! Shares are volumes that were created with mount options, such as NFS exports. They do not belong to any node.
//!
//! When a service that mounts a share is written, the share's options are copied into its spec. See
//! `docs/guides/containers.md#mounts-and-volumes`.

use alloc::collections::BTreeMap;

use super::service::container::{VolumeName, VolumeOptions};
use crate::intent::key::{Key, Kind};
use crate::intent::{Entry, Intent};
use crate::wire::extension::{self, Extensible};

/// The format that introduced shares.
pub const SHARES_FORMAT: u16 = 4;

impl Extensible for VolumeOptions {}

impl Intent {
    /// Returns the mount options of each share.
    pub fn shares(&self) -> BTreeMap<VolumeName, VolumeOptions> {
        let from_first = self.registers.range(Key { kind: Kind::Share.number(), name: "".into() }..);
        let shares = from_first.take_while(|(key, _)| key.kind() == Some(Kind::Share));

        shares
            .filter_map(|(key, register)| {
                let (options, _) = extension::decode(register.winner()?.value.as_ref()?).ok()?;
                Some((VolumeName::new(&key.name).ok()?, options))
            })
            .collect()
    }

    /// Writes a share, or removes it if `options` is `None`.
    pub fn write_share(&mut self, wall_ms: u64, name: &VolumeName, options: Option<&VolumeOptions>) -> Entry {
        self.write(wall_ms, Key { kind: Kind::Share.number(), ..Key::volume(name) }, options.map(extension::encode))
    }
}
