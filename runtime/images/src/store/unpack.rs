//! Layer directories: each layer is unpacked once and shared by all images that have it.
//!
//! Input: an image whose blobs are here. Output: directories for overlayfs, the lowest first. They are a cache, which
//! is not synced: it is removed after a restart of the machine, since a power failure may have emptied files.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;

use super::{
    ImageStore, StoreError, io_error,
    temp::{Temp, TempDir},
};
use crate::{
    digest::{Digest, Hasher},
    document::Layer,
    layer::{self, Extracted, LayerError},
};

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Why an image could not be unpacked. The layers that were complete before the error stay.
#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    /// The image is not complete, or the store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A layer is malformed, exceeds a limit, or could not be written.
    #[error("cannot unpack layer {diff_id}")]
    Layer {
        /// The layer.
        diff_id: Digest,
        /// What is wrong with it.
        #[source]
        source: LayerError,
    },
}

/// Makes the directory for layers, and empties it if the machine was restarted since it was filled.
pub(super) fn open_layers(root: &Path, temp: &Temp) -> Result<(), StoreError> {
    let layers = root.join("layers");
    let mark = root.join("layers.boot");
    fs::create_dir_all(&layers).map_err(io_error("create", &layers))?;
    // Without /proc it is unknown whether the machine was restarted, and running containers may use these layers.
    let Ok(boot) = fs::read(BOOT_ID) else { return Ok(()) };
    match fs::read(&mark) {
        Ok(last) if last == boot => return Ok(()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error("read", &mark)(error)),
        Ok(_) | Err(_) => {}
    }
    for entry in fs::read_dir(&layers).map_err(io_error("list", &layers))? {
        let path = entry.map_err(io_error("list", &layers))?.path();
        temp.discard(&path).map_err(io_error("remove", &path))?;
    }
    fs::write(&mark, boot).map_err(io_error("write", &mark))
}

/// Returns the layer that a directory's name begins with, see [`ImageStore::unpack`].
pub(super) fn layer_of(name: &str) -> Option<Digest> {
    Digest::from_hex(name.split('-').next()?).ok()
}

impl ImageStore {
    /// Unpacks the layers of an image that are not unpacked yet, and returns the directories of all of them, the
    /// lowest first, for overlayfs. A layer that occurs twice is returned once, in the higher place.
    ///
    /// A layer is in `layers/<diff id>`. If it has files in directories that it does not describe itself, it copies
    /// the owner and mode of these from the layers below. It is then valid only above them, and in `layers/<diff
    /// id>-<chain>`.
    ///
    /// A caller that needs the image now should have an [`ImageHold`](super::ImageHold) on it. It then does not wait
    /// until images without one are unpacked.
    ///
    /// # Errors
    /// [`UnpackError::Store`] if the image is incomplete, [`UnpackError::Layer`] if a layer is not what it should be.
    /// Needs root: layers hold foreign owners, devices and overlay attributes.
    pub fn unpack(&self, digest: &Digest) -> Result<Vec<PathBuf>, UnpackError> {
        let _activity = self.blobs.activity.read();
        let image = self.image(digest)?;
        let places = self.places(&image.layers);
        // The usual case, which needs no lock.
        let ready: Option<Vec<PathBuf>> = places.iter().map(Place::finished).collect();
        let directories = match ready {
            Some(directories) => directories,
            None => {
                let is_needed = self.held().contains(digest);
                let _turn = self.unpacking[usize::from(is_needed)].lock();
                self.unpack_missing(&places)?
            }
        };
        // Overlayfs refuses the same directory twice. The higher one hides the lower one anyway.
        let mut stacked: Vec<PathBuf> = Vec::new();
        for directory in directories {
            stacked.retain(|other| *other != directory);
            stacked.push(directory);
        }
        Ok(stacked)
    }

    /// Returns `true` if the image is here and completely unpacked.
    pub fn is_unpacked(&self, digest: &Digest) -> bool {
        let image = self.image(digest);
        image.is_ok_and(|image| self.places(&image.layers).iter().all(|place| place.finished().is_some()))
    }

    fn places<'a>(&self, layers: &'a [Layer]) -> Vec<Place<'a>> {
        let directory = self.root.join("layers");
        let mut chain = Hasher::default();
        let place = |layer: &'a Layer| {
            chain.update(layer.diff_id.as_bytes());
            let (name, chain) = (layer.diff_id.hex(), chain.clone().finish().hex());
            let stacked = directory.join(format!("{name}-{}", &chain[..16]));
            Place { layer, shared: directory.join(name), stacked }
        };
        layers.iter().map(place).collect()
    }

    /// Extracts layers in parallel, then completes them from the lowest up, since each may need those below it.
    fn unpack_missing(&self, places: &[Place<'_>]) -> Result<Vec<PathBuf>, UnpackError> {
        let missing = places.iter().filter(|place| place.finished().is_none());
        let missing: BTreeMap<Digest, &Layer> = missing.map(|place| (place.layer.diff_id, place.layer)).collect();
        let mut filled = self.fill_all(missing.into_values().collect());
        let mut directories = Vec::new();
        for place in places {
            let directory = match place.finished() {
                Some(directory) => directory,
                None => {
                    let filled = filled.remove(&place.layer.diff_id).unwrap_or_else(|| self.fill(place.layer));
                    self.complete(place, filled?, &directories)?
                }
            };
            directories.push(directory);
        }
        Ok(directories)
    }

    /// Extracts as many layers at the same time as there are processors.
    fn fill_all(&self, layers: Vec<&Layer>) -> BTreeMap<Digest, Result<Filled, UnpackError>> {
        let workers = std::thread::available_parallelism().map_or(1, usize::from).min(layers.len());
        // The largest first, so that no worker starts a long one when the others have finished.
        let mut queue = layers;
        queue.sort_by_key(|layer| layer.blob.size_bytes);
        let (queue, filled) = (Mutex::new(queue), Mutex::new(BTreeMap::new()));
        let work = || {
            loop {
                let Some(layer) = queue.lock().pop() else { return };
                let result = self.fill(layer);
                filled.lock().insert(layer.diff_id, result);
            }
        };
        std::thread::scope(|scope| {
            for _ in 1..workers {
                scope.spawn(work);
            }
            work();
        });
        filled.into_inner()
    }

    fn fill(&self, layer: &Layer) -> Result<Filled, UnpackError> {
        let temp = self.temp.dir().map_err(io_error("create a directory in", &self.root.join("tmp")))?;
        let blob = self.layer_blob(layer)?;
        let contents = layer::extract(blob, temp.path(), layer.diff_id, &self.limits).map_err(|source| {
            if !matches!(source, LayerError::Entry { .. } | LayerError::Kernel) {
                self.blobs.remove_if_damaged(&layer.blob.digest);
            }
            UnpackError::Layer { diff_id: layer.diff_id, source }
        })?;
        Ok(Filled { temp, contents })
    }

    fn complete(&self, place: &Place<'_>, filled: Filled, lowers: &[PathBuf]) -> Result<PathBuf, UnpackError> {
        let unpacked = filled.contents.finish(lowers);
        let unpacked = unpacked.map_err(|source| UnpackError::Layer { diff_id: place.layer.diff_id, source })?;
        let path = if unpacked.borrowed_directories == 0 { &place.shared } else { &place.stacked };
        match filled.temp.keep(path) {
            // The same layer of another image was finished first.
            Err(_) if path.is_dir() => {}
            kept => kept.map_err(io_error("create", path))?,
        }
        Ok(path.clone())
    }

    fn layer_blob(&self, layer: &Layer) -> Result<File, StoreError> {
        let digest = layer.blob.digest;
        let path = self.root.join("blobs/sha256").join(digest.hex());
        let blob = self.blobs.open_blob(&digest).map_err(io_error("open", &path))?;
        Ok(blob.ok_or(StoreError::Incomplete { digest, missing: 1 })?.0)
    }
}

/// The directory of a layer: which of the two it is, is known when it is unpacked.
struct Place<'a> {
    layer: &'a Layer,
    shared: PathBuf,
    stacked: PathBuf,
}

impl Place<'_> {
    fn finished(&self) -> Option<PathBuf> {
        [&self.shared, &self.stacked].into_iter().find(|path| path.is_dir()).cloned()
    }
}

/// A layer whose files are written, but whose directories are not complete.
struct Filled {
    temp: TempDir,
    contents: Extracted,
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{Arc, mpsc},
        thread,
        time::Duration,
    };

    use super::*;
    use crate::ImageHold;

    fn tar_of(files: &[(&str, &[u8])]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (path, contents) in files {
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(0);
            header.set_size(contents.len() as u64);
            builder.append_data(&mut header, path, *contents).unwrap();
        }
        builder.into_inner().unwrap()
    }

    /// Returns a `docker save` archive of an image that contains one file.
    fn small_image() -> Vec<u8> {
        let layer = tar_of(&[("hello", b"hello")]);
        let config = serde_json::json!({
            "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
            "os": "linux",
            "rootfs": { "type": "layers", "diff_ids": [Digest::of(&layer)] },
            "history": [],
        });
        let manifest = br#"[{"Config":"config.json","RepoTags":["hello:1"],"Layers":["layer.tar"]}]"#;
        tar_of(&[("manifest.json", manifest), ("config.json", config.to_string().as_bytes()), ("layer.tar", &layer)])
    }

    /// A large image is being unpacked ahead of time, when a task moves here from a failed node.
    #[test]
    fn an_image_that_is_needed_does_not_wait_for_one_that_is_not() {
        if !nix::unistd::geteuid().is_root() {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(ImageStore::open(folder.path()).unwrap());
        let digest = store.load(&small_image()[..]).unwrap()[0].digest;
        let _ahead = store.unpacking[0].lock();
        let _held = ImageHold::new(&store, digest);
        let (sender, unpacked) = mpsc::channel();
        let needing = Arc::clone(&store);
        thread::spawn(move || sender.send(needing.unpack(&digest).is_ok()));
        assert!(unpacked.recv_timeout(Duration::from_secs(60)).unwrap());
    }
}
