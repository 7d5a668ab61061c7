//! Stores one node's images on disk.
//!
//! The store's directory contains:
//!
//! - `blobs/sha256/<hex>`: manifests, configurations and layers.
//! - `layers/<diff id>/`: unpacked layers, which are a cache and can be rebuilt from the blobs.
//! - `index.json`: the registered images and their names.
//! - `tmp/`: unfinished files.
//! - `lock`: keeps other processes out.
//!
//! Blobs and names survive a power failure. They become visible only when they are complete and verified.

mod assemble;
pub(super) mod blob;
pub(crate) mod contents;
mod deployed;
mod hold;
mod index;
mod prune;
mod read;
mod synced;
pub(super) mod temp;
mod unfinished;
mod unpack;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{DirBuilder, File, TryLockError},
    io::{self, Read},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use oci_spec::image::ImageConfiguration;
use parking_lot::Mutex;

pub use assemble::Part;
pub use blob::{BlobError, BlobWriter};
pub use deployed::{Deployed, Registered, Usage};
pub use hold::ImageHold;
pub use prune::Pruned;
pub use unfinished::UnfinishedBlob;
pub use unpack::UnpackError;

use super::{
    archive::{self, LoadError, Loaded},
    digest::Digest,
    document::{DocumentError, Image},
    limits::Limits,
    reference::Reference,
};
use blob::Blobs;
use index::Index;
use temp::Temp;

/// Minimum length of an image ID prefix that [`ImageStore::resolve`] accepts.
const ID_PREFIX_CHARS_MIN: usize = 4;

/// The images of one node. Threads can share a store, but only one process can open it at a time.
#[derive(Debug)]
pub struct ImageStore {
    root: PathBuf,
    limits: Limits,
    blobs: Arc<Blobs>,
    temp: Temp,
    index: Mutex<Index>,
    /// Whether `index.json` lacks removals because the disk was full. Changed only while `index` is locked.
    is_unsaved: AtomicBool,
    /// The number of [`ImageHold`]s on each image that is needed or being fetched.
    held: Mutex<BTreeMap<Digest, usize>>,
    /// Locks that serialise unpacking: the first for images without an [`ImageHold`], and the second for held images.
    unpacking: [Mutex<()>; 2],
    /// Whether a thread is about to sync the unpacked layers.
    is_sync_due: Arc<AtomicBool>,
    _lock: File,
}

/// An error from a store operation. The store is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The disk failed, or the store's files are not accessible.
    #[error("cannot {what} {}", path.display())]
    Io {
        /// The operation that failed, as a verb phrase.
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Another process has the store open.
    #[error("the image store {} is in use by another process; stop it or choose another data directory", .0.display())]
    InUse(PathBuf),
    /// `index.json` exists but cannot be read.
    #[error("cannot read the image index {}; move it away to start with an empty index, then load the images again", path.display())]
    Index {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// No image has this manifest digest.
    #[error("no image {0} in this store")]
    Unknown(Digest),
    /// Some of the image's blobs are not in the store yet.
    #[error("image {digest} is incomplete: {missing} blobs are missing")]
    Incomplete {
        digest: Digest,
        /// The number of blobs that are known to be missing.
        missing: usize,
    },
    /// A reference contains a digest that differs from the image's digest.
    #[error("{reference} cannot name image {digest}: it pins a different digest")]
    Pinned { reference: Box<Reference>, digest: Digest },
    /// A manifest or configuration is invalid.
    #[error("image {digest} cannot be used")]
    Document {
        /// The digest of the invalid document.
        digest: Digest,
        #[source]
        source: DocumentError,
    },
    /// The digest refers to an index that has no image for this machine.
    #[error("image {digest} is not for {wanted}, only for {found}")]
    Platform {
        digest: Digest,
        /// This machine's platform.
        wanted: String,
        /// The platforms in the index.
        found: String,
    },
}

/// One entry in the result of [`ImageStore::list`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageSummary {
    /// The digest of the manifest.
    pub digest: Digest,
    /// The digest of the configuration, which Docker shows as the image ID.
    pub config_digest: Digest,
    /// The image's names in this store.
    pub references: BTreeSet<Reference>,
    /// The digests of the multi-platform indexes that also identify the image.
    pub indexes: BTreeSet<Digest>,
    /// The creation time from the configuration, in RFC 3339 format.
    pub created: Option<String>,
    /// The total stored size of the configuration and the layers.
    pub size_bytes: u64,
    /// The CPU architecture in Docker's notation, such as `amd64` or `arm64`.
    pub architecture: String,
    pub os: String,
    /// The configuration, which contains the labels that filters match.
    pub config: ImageConfiguration,
}

fn io_error<'a>(what: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> StoreError + 'a {
    move |source| StoreError::Io { what, path: path.to_owned(), source }
}

impl ImageStore {
    /// Opens the store at `root` with the default limits, creating it if needed.
    ///
    /// # Errors
    /// Returns [`StoreError::InUse`] if another process has opened the store, [`StoreError::Index`] if its index is
    /// unreadable or too new, and [`StoreError::Io`] for other failures.
    pub fn open(root: &Path) -> Result<Self, StoreError> {
        Self::open_with(root, Limits::default())
    }

    /// Opens the store at `root` with custom limits.
    ///
    /// # Errors
    /// See [`ImageStore::open`].
    pub fn open_with(root: &Path, limits: Limits) -> Result<Self, StoreError> {
        // Layers contain setuid programs, which other users of this machine must not be able to execute.
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(root).map_err(io_error("create", root))?;
        let lock = lock(&root.join("lock"))?;

        let path = root.join("tmp");
        let temp = Temp::open(path.clone()).map_err(io_error("empty", &path))?;
        let path = root.join("blobs/sha256");
        let blobs = Arc::new(Blobs::open(path.clone()).map_err(io_error("create", &path))?);
        unpack::open_layers(root, &temp)?;

        let path = root.join("index.json");
        let intact = match Index::read(&path) {
            Ok(index) => Some(index),
            // Only a store without blobs is new. Otherwise the next prune would delete all images as leftovers.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                blobs.list().map_err(io_error("list the blobs in", root))?.is_empty().then(Index::default)
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) => None,
            Err(source) => return Err(StoreError::Index { path, source }),
        };
        let is_damaged = intact.is_none();
        let mut index = intact.unwrap_or_default();
        // On a full disk, blobs are deleted before the index is written.
        index.images.retain(|manifest, _| !matches!(blobs.path(manifest).try_exists(), Ok(false)));

        let store = Self {
            root: root.to_owned(),
            limits,
            blobs,
            temp,
            index: Mutex::new(index),
            is_unsaved: AtomicBool::new(false),
            held: Mutex::default(),
            unpacking: Default::default(),
            is_sync_due: Arc::default(),
            _lock: lock,
        };
        if is_damaged {
            store.rebuild_index(&path)?;
        }
        store.sync_layers_soon();
        Ok(store)
    }

    /// Replaces a damaged or missing index with all images that the blobs contain. Tasks and containers find them by
    /// digest.
    fn rebuild_index(&self, path: &Path) -> Result<(), StoreError> {
        let kept = path.with_extension("damaged");
        if path.exists() {
            std::fs::copy(path, &kept).map_err(io_error("write", &kept))?;
        }
        tracing::error!(index = %path.display(), "the image index is damaged or missing, so this node's images have lost their names: tag, load or pull them again");

        let mut index = Index::default();
        for (digest, _) in self.blobs.list().map_err(io_error("list the blobs in", &self.root))? {
            if let Ok(image) = self.image(&digest) {
                index.register(image.digest, image.config_digest, BTreeSet::new());
                index.add_indexes(image.digest, BTreeSet::from_iter((digest != image.digest).then_some(digest)));
            }
        }

        self.write_index(&index)?;
        *self.index.lock() = index;
        Ok(())
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the limits that the store was opened with.
    pub const fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Reads an archive (`docker save` or an OCI layout, optionally compressed) and registers its images.
    ///
    /// # Errors
    /// Returns a [`LoadError`] if the archive is invalid. No image is registered in that case.
    pub fn load(&self, archive: impl Read) -> Result<Vec<Loaded>, LoadError> {
        self.load_with(archive, &contents::Contents::of(self), |_| Ok(()))
    }

    /// Like [`Self::load`], for a client that may not read all images. Anyone can learn the digest of an image, so the
    /// archive must contain its own manifests and configurations.
    ///
    /// # Errors
    /// Also fails if `check` rejects the archive's images.
    pub fn load_restricted<E: From<LoadError>>(
        &self,
        archive: impl Read,
        check: impl FnOnce(&[Loaded]) -> Result<(), E>,
    ) -> Result<Vec<Loaded>, E> {
        self.load_with(archive, &contents::Contents::layers_of(self), check)
    }

    fn load_with<E: From<LoadError>>(
        &self,
        archive: impl Read,
        stored: &contents::Contents<'_>,
        check: impl FnOnce(&[Loaded]) -> Result<(), E>,
    ) -> Result<Vec<Loaded>, E> {
        let spool = archive::Spool::read(archive, stored, &self.temp, &self.limits)?;

        let _activity = self.blobs.activity.read();
        let plan = archive::plan(spool, stored, &self.blobs, &self.temp, &self.limits)?;
        check(&plan.images())?;
        let images = plan.commit()?;
        self.change(|index| {
            for image in &images {
                index.register(image.loaded.digest, image.config, image.loaded.references.iter().cloned().collect());
            }
        })
        .map_err(LoadError::from)?;
        Ok(images.into_iter().map(|image| image.loaded).collect())
    }

    /// Returns all images, ordered by digest. Images with unreadable documents are skipped with a warning.
    pub fn list(&self) -> Vec<ImageSummary> {
        let mut summaries = Vec::new();
        for digest in self.digests() {
            match self.image(&digest) {
                Ok(image) => summaries.push(image.into()),
                Err(error) => {
                    tracing::warn!(%digest, error = &error as &dyn std::error::Error, "skipping an unreadable image");
                }
            }
        }
        summaries
    }

    /// Returns the manifest digests of all images.
    pub fn digests(&self) -> Vec<Digest> {
        self.index.lock().images.keys().copied().collect()
    }

    /// Finds an image and returns its manifest digest.
    ///
    /// `text` is a reference, or a manifest or configuration digest with or without `sha256:`. A digest can be
    /// shortened to a unique prefix of at least four digits.
    pub fn resolve(&self, text: &str) -> Option<Digest> {
        self.index.lock().resolve(text)
    }

    /// Returns the digest of the multi-platform index through which an image was fetched. Returns the manifest digest
    /// if there is no such index.
    pub fn index_of(&self, digest: &Digest) -> Digest {
        let index = self.index.lock();
        index.images.get(digest).and_then(|record| record.indexes.last().copied()).unwrap_or(*digest)
    }

    /// Registers an image whose blobs are all in the store, optionally with a name.
    ///
    /// `digest` refers to the image's manifest or to a multi-platform index. In the second case, both digests identify
    /// the image afterwards.
    ///
    /// # Errors
    /// Returns [`StoreError::Pinned`] if the reference pins a different digest. See also [`ImageStore::image`].
    pub fn register(&self, digest: Digest, reference: Option<Reference>) -> Result<(), StoreError> {
        let image = self.image(&digest)?;
        let references = reference.map(|reference| pinned(reference, digest)).transpose()?;
        let indexes = BTreeSet::from_iter((digest != image.digest).then_some(digest));

        self.change(|index| {
            index.register(image.digest, image.config_digest, references.into_iter().collect());
            index.add_indexes(image.digest, indexes);
        })
    }

    /// Adds a name to an image. If another image has that name, the name moves.
    ///
    /// # Errors
    /// Returns [`StoreError::Unknown`] if the image is not registered, [`StoreError::Pinned`] if the reference pins a
    /// different digest, and [`StoreError::Io`] if the disk fails.
    pub fn tag(&self, digest: &Digest, reference: Reference) -> Result<(), StoreError> {
        let reference = pinned(reference, *digest)?;
        let known = {
            let index = self.index.lock();
            let manifest = index.by_digest(digest);
            manifest.and_then(|manifest| Some((manifest, index.images.get(&manifest)?.config)))
        };
        let (manifest, config) = known.ok_or(StoreError::Unknown(*digest))?;

        self.change(|index| index.register(manifest, config, BTreeSet::from([reference])))
    }

    /// Removes a name and returns `true` if it existed. The image stays until it is removed or pruned.
    ///
    /// # Errors
    /// Returns [`StoreError::Io`] if the disk fails.
    pub fn untag(&self, reference: &Reference) -> Result<bool, StoreError> {
        self.shrink(|index| index.untag(reference))
    }

    /// Unregisters an image and all its names, and returns `true` if it was registered. [`ImageStore::prune`] frees
    /// its disk space.
    ///
    /// An image that is [held by its ID](ImageStore::is_held) only loses its names.
    ///
    /// # Errors
    /// Returns [`StoreError::Io`] if the disk fails.
    pub fn remove(&self, digest: &Digest) -> Result<bool, StoreError> {
        self.shrink(|index| match index.images.get_mut(digest) {
            Some(record) if self.is_held(&record.config) => {
                record.references.clear();
                true
            }
            _ => index.images.remove(digest).is_some(),
        })
    }

    pub fn contains_blob(&self, digest: &Digest) -> bool {
        self.blobs.contains(digest)
    }

    /// Opens a blob and returns it with its size. Returns `None` if it is missing or unreadable, and logs any error.
    pub fn open_blob(&self, digest: &Digest) -> Option<(File, u64)> {
        self.blobs.open_blob(digest).unwrap_or_else(|error| {
            tracing::warn!(%digest, %error, "cannot open a blob");
            None
        })
    }

    /// Returns a writer for a new blob. The writer rejects more than `bytes_max` bytes.
    ///
    /// # Errors
    /// Returns [`BlobError::Io`] if a temporary file cannot be created.
    pub fn writer(&self, expected: Digest, bytes_max: u64) -> Result<BlobWriter, BlobError> {
        BlobWriter::new(Arc::clone(&self.blobs), &self.temp, expected, bytes_max)
    }

    /// Applies a change to a copy of the index. The copy replaces the index only after it has been written to disk.
    fn change<T>(&self, apply: impl FnOnce(&mut Index) -> T) -> Result<T, StoreError> {
        let mut index = self.index.lock();
        let mut changed = index.clone();
        let result = apply(&mut changed);

        if changed != *index {
            self.write_index(&changed)?;
            *index = changed;
        }
        Ok(result)
    }

    /// Like [`Self::change`], for removals. On a full disk the removal takes effect in memory, and is written as soon
    /// as deleting blobs has made room.
    fn shrink<T>(&self, apply: impl FnOnce(&mut Index) -> T) -> Result<T, StoreError> {
        let mut index = self.index.lock();
        let mut changed = index.clone();
        let result = apply(&mut changed);

        if changed != *index || self.is_unsaved.load(Ordering::Relaxed) {
            match self.write_index(&changed) {
                Err(StoreError::Io { source, .. }) if is_disk_full(&source) => {
                    self.is_unsaved.store(true, Ordering::Relaxed)
                }
                written => written?,
            }
            *index = changed;
        }
        Ok(result)
    }

    fn write_index(&self, index: &Index) -> Result<(), StoreError> {
        let path = self.root.join("index.json");
        index.write(&path, &self.temp).map_err(io_error("write", &path))?;
        self.is_unsaved.store(false, Ordering::Relaxed);
        Ok(())
    }
}

fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Verifies a reference's pinned digest, and removes the digest if the reference also has a tag.
fn pinned(reference: Reference, digest: Digest) -> Result<Reference, StoreError> {
    if reference.digest().is_some_and(|pinned| pinned != digest) {
        return Err(StoreError::Pinned { reference: Box::new(reference), digest });
    }
    Ok(reference.without_digest().unwrap_or(reference))
}

fn lock(path: &Path) -> Result<File, StoreError> {
    let file = File::options().write(true).create(true).truncate(false).open(path).map_err(io_error("open", path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StoreError::InUse(path.parent().unwrap_or(path).to_owned())),
        Err(TryLockError::Error(error)) => Err(io_error("lock", path)(error)),
    }
}

impl From<Image> for ImageSummary {
    fn from(image: Image) -> Self {
        Self {
            digest: image.digest,
            config_digest: image.config_digest,
            references: image.references,
            indexes: image.indexes,
            created: image.config.created().clone(),
            size_bytes: image.size_bytes,
            architecture: image.config.architecture().to_string(),
            os: image.config.os().to_string(),
            config: image.config,
        }
    }
}
