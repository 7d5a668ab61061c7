//! A home records the node on which a host path has the data of a slot.
//!
//! It is a [volume claim](super::volume) without a directory. Its name begins with the name of the service, so it
//! outlives the service. See `docs/internals/placement.md#host-paths`.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::service::anonymous::name_with_path;
use super::service::container::VolumeName;
use super::service::mounts::{has_template, is_within};
use crate::id::NodeId;
use crate::intent::Intent;
use crate::name::Name;

/// The first format in which host paths and anonymous volumes have claims.
pub const FORMAT_WITH_HOMES: u16 = 19;

/// The homes by name, each with its node.
pub type Homes = Arc<BTreeMap<VolumeName, (NodeId, Home)>>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    pub service: Name,
    /// `None` if the home applies to all slots.
    pub slot: Option<u32>,
    /// The path on the host, without a trailing slash. Its templates are not expanded.
    pub path: String,
    pub kind: HomeKind,
    /// The id of the file system that last had the path. `None` if no task has started since an operator has chosen
    /// the node.
    pub file_system: Option<u64>,
}

/// How a service uses a host path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HomeKind {
    /// The slot writes to a local file system.
    Written,
    /// The slot only reads the files on that node, which another service usually writes.
    Read,
    /// The path is on a network file system. The claim's node has only found that out, and no slot is tied to it.
    Shared,
}

impl Home {
    pub fn name(&self) -> VolumeName {
        name(&self.service, self.slot, self.kind, &self.path)
    }

    /// Returns `true` if a service writes to this very path on the home's node. A template stands for many paths.
    pub fn is_one_directory(&self) -> bool {
        self.kind == HomeKind::Written && !has_template(&self.path)
    }

    /// Returns `true` if one of the two paths contains the other.
    pub fn overlaps(&self, other: &Self) -> bool {
        is_within(&self.path, &other.path) || is_within(&other.path, &self.path)
    }

    /// Returns `true` if the path is empty because the disk with its data is not mounted.
    pub fn lacks_disk(&self, is_empty: bool, file_system: Option<u64>) -> bool {
        // Another id alone proves nothing, because some file systems get a new id when their device is renumbered.
        is_empty && self.file_system.is_some() && file_system != self.file_system
    }
}

/// Returns the name of a home. Names are stored in intent, so their form must never change.
pub(crate) fn name(service: &Name, slot: Option<u32>, kind: HomeKind, path: &str) -> VolumeName {
    let service = service.folded();
    let kind = match kind {
        HomeKind::Written => "host",
        HomeKind::Read => "reads",
        HomeKind::Shared => "share",
    };
    let start = match slot {
        Some(slot) => format!("{service}.{slot}.{kind}"),
        None => format!("{service}.all.{kind}"),
    };
    name_with_path(start, path)
}

/// The other homes that depend on the files of one home.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dependents {
    /// The writers of the same path or of a path below it. They go wherever the files go.
    pub writers: Vec<VolumeName>,
    /// The readers that are on the node only because of those files.
    pub readers: Vec<VolumeName>,
}

impl Dependents {
    pub fn of(homes: &Homes, name: &VolumeName) -> Self {
        let mut dependents = Self::default();
        let Some((node, home)) = homes.get(name) else { return dependents };
        if home.kind != HomeKind::Written || has_template(&home.path) {
            return dependents;
        }

        let on_node = || homes.iter().filter(|(_, (other, _))| other == node).map(|(name, (_, home))| (name, home));
        let mut staying = Vec::new();
        for (other_name, other) in on_node().filter(|(_, other)| other.kind == HomeKind::Written) {
            if !is_within(&other.path, &home.path) {
                staying.push(other);
            } else if other_name != name {
                dependents.writers.push(other_name.clone());
            }
        }

        for (reader_name, reader) in on_node().filter(|(_, other)| other.kind == HomeKind::Read) {
            let reads_others = staying.iter().any(|other| is_within(&other.path, &reader.path));
            if is_within(&reader.path, &home.path) || (is_within(&home.path, &reader.path) && !reads_others) {
                dependents.readers.push(reader_name.clone());
            }
        }
        dependents
    }
}

impl Intent {
    pub fn homes(&self) -> &Homes {
        &self.served.homes
    }

    /// Returns `true` once all nodes know homes and the claims of anonymous volumes.
    pub fn has_homes(&self) -> bool {
        self.format() >= FORMAT_WITH_HOMES
    }
}
