//! Describes this node's volumes for other nodes: their sizes, the state of each copy, and the free disk space.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_sys::host::DiskSpace;
use shoal_sys::host_path;
use shoal_sys::readers;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::timeout;

use super::copies::CopyState;
use super::{Marks, Volumes};

/// The longest time that a request may spend on measuring volumes.
const MEASURE_MAX: Duration = Duration::from_mins(1);
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// A request for an [`Inventory`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryRequest {
    /// The volumes to describe. An empty set means all volumes.
    pub names: BTreeSet<VolumeName>,
    /// The time to spend on measuring the volumes, in milliseconds.
    pub measure_ms: u64,
    /// The host paths to look for.
    pub paths: BTreeSet<String>,
}

/// The volumes of one node. It is sent as JSON, so that later releases can add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inventory {
    pub volumes: BTreeMap<VolumeName, StoredCopy>,
    /// The free space on the file system of the volumes.
    pub free_bytes: Option<u64>,
    /// Whether that file system may store files in less space than their size.
    pub may_compress: bool,
    /// The requested host paths that do not exist.
    pub missing_paths: Vec<String>,
    /// Whether the node can run scheduled backups.
    pub has_restic: bool,
}

/// The directory of a volume on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredCopy {
    pub has_contents: bool,
    /// The disk usage, or `None` if it could not be measured in time.
    pub bytes: Option<u64>,
    pub state: CopyState,
    pub labels: BTreeMap<String, String>,
    /// Whether this is a local volume, which is not a copy of the cluster's volume with the same name.
    pub is_local: bool,
    /// The number of standalone containers that refer to the volume.
    pub containers: usize,
    /// Whether one of these containers is running.
    pub is_in_use: bool,
    /// See [`Volumes::has_own_mount`].
    pub has_own_mount: bool,
    /// See [`About::backups`](super::About::backups).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backups: Option<Marks>,
}

impl Inventory {
    /// Returns the node's copy of a volume, unless it is missing or empty.
    pub fn data_of(&self, name: &VolumeName) -> Option<&StoredCopy> {
        self.volumes.get(name).filter(|copy| copy.has_contents)
    }
}

impl Volumes {
    /// Takes an inventory on another thread. The time that it waits for other measurements counts as measuring time.
    pub async fn take_inventory(self: Arc<Self>, mut request: InventoryRequest) -> Result<Inventory, JoinError> {
        let limit = Duration::from_millis(request.measure_ms).min(MEASURE_MAX);
        let start = Instant::now();
        let place = if limit.is_zero() { None } else { timeout(limit, readers::SIZES.enter()).await.ok() };
        request.measure_ms = u64::try_from(limit.saturating_sub(start.elapsed()).as_millis()).unwrap_or(0);

        let taken = spawn_blocking(move || {
            let _place = place;
            self.inventory(&request)
        });
        taken.await
    }

    pub fn inventory(&self, request: &InventoryRequest) -> Inventory {
        let chosen = if request.names.is_empty() {
            self.list()
        } else {
            request.names.iter().filter_map(|name| self.find(name)).collect()
        };

        let end = Instant::now() + Duration::from_millis(request.measure_ms).min(MEASURE_MAX);
        let mut volumes = BTreeMap::new();
        let count = chosen.len();
        for (index, volume) in chosen.into_iter().enumerate() {
            // One huge volume must not use up the time of all volumes after it.
            let left = end.saturating_duration_since(Instant::now());
            let deadline = if index + 1 == count { end } else { end - left / 2 };

            let copy = StoredCopy {
                has_contents: self.has_contents(&volume.name),
                bytes: disk_usage(&volume.data, deadline),
                state: self.copy_state(&volume.name),
                labels: volume.about.labels,
                backups: volume.about.backups,
                is_local: volume.about.is_local,
                containers: self.references.count(&volume.name),
                is_in_use: self.references.while_unmounted(&volume.name, || ()).is_err(),
                has_own_mount: self.has_own_mount(&volume.name),
            };
            volumes.insert(volume.name, copy);
        }

        Inventory {
            volumes,
            free_bytes: DiskSpace::of(&self.directory).map(|space| space.free_bytes),
            may_compress: super::room::may_compress(&self.directory),
            missing_paths: request
                .paths
                .iter()
                .filter(|path| !host_path::exists_blocking(Path::new(path)).unwrap_or(false))
                .cloned()
                .collect(),
            has_restic: find_restic().is_some(),
        }
    }
}

/// Looks for restic in the daemon's search path.
pub fn find_restic() -> Option<PathBuf> {
    let search_path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin".into());
    std::env::split_paths(&search_path).map(|folder| folder.join("restic")).find(|path| path.is_file())
}

/// Returns the disk usage of a directory tree, or `None` if the deadline passes first. Symbolic links are not
/// followed, and a file with several hard links counts once.
pub fn disk_usage(root: &Path, deadline: Instant) -> Option<u64> {
    let mut pending = vec![root.to_owned()];
    let mut linked = BTreeSet::new();
    let mut bytes = 0_u64;
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if Instant::now() >= deadline {
                return None;
            }

            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() {
                pending.push(entry.path());
            } else if metadata.nlink() > 1 && !linked.insert(metadata.ino()) {
                continue;
            }
            bytes = bytes.saturating_add(metadata.blocks().saturating_mul(BLOCK_BYTES));
        }
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inventory_has_sizes_and_missing_paths() {
        let top = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(top.path().to_owned()).unwrap();
        let [data, empty] = ["data", "empty"].map(|name| VolumeName::new(name).unwrap());
        volumes.ensure(&empty, &BTreeMap::new()).unwrap();
        let directory = volumes.ensure(&data, &BTreeMap::new()).unwrap().data;
        fs::write(directory.join("file"), vec![1; 100_000]).unwrap();
        fs::hard_link(directory.join("file"), directory.join("link")).unwrap();
        let file_bytes = fs::metadata(directory.join("file")).unwrap().blocks() * BLOCK_BYTES;

        let paths = ["/".to_owned(), "/no/such/path".to_owned()].into();
        let inventory = volumes.inventory(&InventoryRequest { measure_ms: 60_000, paths, ..Default::default() });
        assert_eq!(inventory.data_of(&data).unwrap().bytes, Some(file_bytes));
        assert!(inventory.volumes.contains_key(&empty) && inventory.data_of(&empty).is_none());
        assert_eq!(inventory.missing_paths, ["/no/such/path"]);
        assert_eq!(serde_json::from_slice::<Inventory>(&serde_json::to_vec(&inventory).unwrap()).unwrap(), inventory);

        let unmeasured = volumes.inventory(&InventoryRequest { names: [data.clone()].into(), ..Default::default() });
        assert_eq!((unmeasured.volumes.len(), unmeasured.volumes[&data].bytes), (1, None));
    }
}
