//! Unpacks each layer once into a directory that all images with that layer share.
//!
//! The directories are synced in the background. A reboot discards the ones that were not synced yet, because a power
//! failure may have truncated their files.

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

/// An error from unpacking an image. Layers that were completed before the error are kept.
#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    /// The image is incomplete, or the store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A layer is malformed, exceeds a limit, or could not be written.
    #[error("cannot unpack layer {diff_id}")]
    Layer {
        diff_id: Digest,
        #[source]
        source: LayerError,
    },
}

/// Creates the `layers` directory, and removes its unsynced layers if the machine has rebooted since its last use.
pub(super) fn open_layers(root: &Path, temp: &Temp) -> Result<(), StoreError> {
    let layers = root.join("layers");
    let mark = root.join("layers.boot");
    fs::create_dir_all(&layers).map_err(io_error("create", &layers))?;

    // Without /proc a reboot cannot be detected. Keep the layers, because running containers may be using them.
    let Ok(boot) = fs::read(BOOT_ID) else { return Ok(()) };
    match fs::read(&mark) {
        Ok(last) if last == boot => return Ok(()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error("read", &mark)(error)),
        Ok(_) | Err(_) => {}
    }

    for entry in fs::read_dir(&layers).map_err(io_error("list", &layers))? {
        let path = entry.map_err(io_error("list", &layers))?.path();
        if !super::synced::is_synced(&path) {
            temp.discard(&path).map_err(io_error("remove", &path))?;
        }
    }
    fs::write(&mark, boot).map_err(io_error("write", &mark))
}

/// Returns the diff ID at the start of a layer directory's name. See [`ImageStore::unpack`].
pub(super) fn layer_of(name: &str) -> Option<Digest> {
    Digest::from_hex(name.split('-').next()?).ok()
}

impl ImageStore {
    /// Unpacks an image's missing layers and returns the directories of all its layers for overlayfs, lowest first. A
    /// repeated layer is returned once, at its highest position.
    ///
    /// A layer is normally stored in `layers/<diff id>`. A layer that inherits directory metadata from lower layers is
    /// valid only on top of those layers, and is stored in `layers/<diff id>-<chain>`.
    ///
    /// A caller that needs the image immediately should have an [`ImageHold`](super::ImageHold) on it. Held images do
    /// not wait for other images to be unpacked.
    ///
    /// Unpacking requires root, because layers contain files of other users, devices and overlay attributes.
    ///
    /// # Errors
    /// Returns [`UnpackError::Store`] if the image is incomplete, and [`UnpackError::Layer`] if a layer is invalid.
    pub fn unpack(&self, digest: &Digest) -> Result<Vec<PathBuf>, UnpackError> {
        let _activity = self.blobs.activity.read();
        let image = self.image(digest)?;
        let layer_paths = self.layer_paths(&image.layers);

        // Usually all layers are already unpacked, and no lock is needed.
        let ready: Option<Vec<PathBuf>> = layer_paths.iter().map(LayerPaths::finished).collect();
        let directories = match ready {
            Some(directories) => directories,
            None => {
                let is_needed = self.held().contains(digest);
                let _guard = self.unpacking[usize::from(is_needed)].lock();
                self.unpack_missing(&layer_paths)?
            }
        };

        // Overlayfs rejects a repeated directory. The higher copy would hide the lower copy anyway.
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
        image.is_ok_and(|image| self.layer_paths(&image.layers).iter().all(|paths| paths.finished().is_some()))
    }

    fn layer_paths<'a>(&self, layers: &'a [Layer]) -> Vec<LayerPaths<'a>> {
        let directory = self.root.join("layers");
        let mut chain = Hasher::default();

        let mut layer_paths = Vec::new();
        for layer in layers {
            chain.update(layer.diff_id.as_bytes());
            let name = layer.diff_id.hex();
            let chain_hex = chain.clone().finish().hex();
            let stacked = directory.join(format!("{name}-{}", &chain_hex[..16]));
            layer_paths.push(LayerPaths { layer, shared: directory.join(name), stacked });
        }
        layer_paths
    }

    /// Extracts the layers in parallel, and then completes them lowest first, because each may need its lower layers.
    fn unpack_missing(&self, layer_paths: &[LayerPaths<'_>]) -> Result<Vec<PathBuf>, UnpackError> {
        let missing = layer_paths.iter().filter(|paths| paths.finished().is_none());
        let missing: BTreeMap<Digest, &Layer> = missing.map(|paths| (paths.layer.diff_id, paths.layer)).collect();
        let mut extracted = self.extract_all(missing.into_values().collect());

        let mut directories = Vec::new();
        for paths in layer_paths {
            let directory = match paths.finished() {
                Some(directory) => directory,
                None => {
                    let extracted =
                        extracted.remove(&paths.layer.diff_id).unwrap_or_else(|| self.extract_layer(paths.layer));
                    self.complete(paths, extracted?, &directories)?
                }
            };
            directories.push(directory);
        }
        Ok(directories)
    }

    /// Extracts layers in parallel, with one thread per CPU.
    fn extract_all(&self, layers: Vec<&Layer>) -> BTreeMap<Digest, Result<ExtractedLayer, UnpackError>> {
        let workers = std::thread::available_parallelism().map_or(1, usize::from).min(layers.len());
        // Workers pop the largest layer first, so that no worker starts a large layer after the others have finished.
        let mut queue = layers;
        queue.sort_by_key(|layer| layer.blob.size_bytes);
        let queue = Mutex::new(queue);

        let extracted = Mutex::new(BTreeMap::new());
        let work = || {
            loop {
                let Some(layer) = queue.lock().pop() else { return };
                let result = self.extract_layer(layer);
                extracted.lock().insert(layer.diff_id, result);
            }
        };

        std::thread::scope(|scope| {
            for _ in 1..workers {
                scope.spawn(work);
            }
            work();
        });
        extracted.into_inner()
    }

    fn extract_layer(&self, layer: &Layer) -> Result<ExtractedLayer, UnpackError> {
        let temp = self.temp.dir().map_err(io_error("create a directory in", &self.root.join("tmp")))?;
        let blob = self.layer_blob(layer)?;
        let contents = layer::extract(blob, temp.path(), layer.diff_id, &self.limits).map_err(|source| {
            if !matches!(source, LayerError::Entry { .. } | LayerError::Kernel) {
                self.blobs.remove_if_damaged(&layer.blob.digest);
            }
            UnpackError::Layer { diff_id: layer.diff_id, source }
        })?;
        Ok(ExtractedLayer { temp, contents })
    }

    fn complete(
        &self,
        paths: &LayerPaths<'_>,
        extracted: ExtractedLayer,
        lowers: &[PathBuf],
    ) -> Result<PathBuf, UnpackError> {
        let unpacked = extracted.contents.finish(lowers);
        let unpacked = unpacked.map_err(|source| UnpackError::Layer { diff_id: paths.layer.diff_id, source })?;

        let path = if unpacked.inherited_directories == 0 { &paths.shared } else { &paths.stacked };
        match extracted.temp.keep(path) {
            // Another image with the same layer finished first.
            Err(_) if path.is_dir() => {}
            kept => kept.map_err(io_error("create", path))?,
        }
        self.sync_layers_soon();
        Ok(path.clone())
    }

    fn layer_blob(&self, layer: &Layer) -> Result<File, StoreError> {
        let digest = layer.blob.digest;
        let path = self.root.join("blobs/sha256").join(digest.hex());
        let blob = self.blobs.open_blob(&digest).map_err(io_error("open", &path))?;
        Ok(blob.ok_or(StoreError::Incomplete { digest, missing: 1 })?.0)
    }
}

/// The two possible directories of a layer. Which one applies is known only after the layer has been unpacked.
struct LayerPaths<'a> {
    layer: &'a Layer,
    shared: PathBuf,
    stacked: PathBuf,
}

impl LayerPaths<'_> {
    fn finished(&self) -> Option<PathBuf> {
        [&self.shared, &self.stacked].into_iter().find(|path| path.is_dir()).cloned()
    }
}

/// A layer whose files have been written but whose directory metadata is not final yet.
struct ExtractedLayer {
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

    /// A task can move here from a failed node while a large image is being unpacked in advance.
    #[test]
    #[ignore = "needs root"]
    fn held_image_does_not_wait_for_prefetch() {
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(ImageStore::open(folder.path()).unwrap());
        let digest = store.load(&small_image()[..]).unwrap()[0].digest;

        let _ahead = store.unpacking[0].lock();
        let _held = ImageHold::new(&store, digest);

        let (sender, unpacked) = mpsc::channel();
        let needing = Arc::clone(&store);
        thread::spawn(move || sender.send(needing.unpack(&digest).is_ok()));
        assert!(unpacked.recv_timeout(Duration::from_mins(1)).unwrap());
    }
}
