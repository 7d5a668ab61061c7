//! Loads image archives written by `docker save` or by OCI tools.
//!
//! An archive is a tar file, optionally compressed, in one of three layouts. Before version 25, `docker save` wrote a
//! `manifest.json` and one directory per layer. Newer versions write a `manifest.json` plus an OCI layout. Other tools
//! write only an OCI layout.
//!
//! All entries go to temporary files first. Blobs move into the store only after the whole archive has been verified,
//! so an invalid archive leaves nothing behind.

mod docker;
mod oci;
mod spool;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use super::{
    compression::CompressionError,
    digest::{Digest, DigestError},
    document::{Descriptor, DocumentError, Image, Manifest},
    limits::Limits,
    reference::{Reference, ReferenceError},
    store::{
        StoreError,
        blob::Blobs,
        contents::Contents,
        temp::{Temp, TempFile},
    },
    tar_stream::TarError,
};
pub(super) use docker::ManifestEntry;
pub(super) use spool::Spool;

/// An image that was loaded from an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loaded {
    /// The image's names in the archive. The list may be empty.
    pub references: Vec<Reference>,
    /// The digest of the image's manifest.
    pub digest: Digest,
}

/// A loaded image with the configuration digest that the store's index needs.
pub(super) struct LoadedImage {
    pub(super) loaded: Loaded,
    pub(super) config: Digest,
}

/// An error from loading an archive.
///
/// The store is unchanged, except that [`LoadError::Io`] and [`LoadError::Store`] may leave unreferenced blobs until
/// the next [`super::ImageStore::prune`].
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The tar stream is corrupt or exceeds a limit.
    #[error(transparent)]
    Tar(#[from] TarError),
    /// The archive's compression is not supported.
    #[error("the archive cannot be read")]
    Compression(#[from] CompressionError),
    /// An entry's path is absolute, contains `..`, or is not UTF-8.
    #[error("archive entry {0:?} has a path that is not allowed; the file may have been tampered with")]
    Path(String),
    /// An entry is a sparse file, a device or another special file, which image archives never contain.
    #[error("archive entry {0:?} is not a plain file, a directory or a link")]
    Kind(String),
    /// A file's contents do not match its digest.
    #[error("wrong digest: {path} has {found}, expected {expected}; the file may be damaged")]
    Digest {
        path: String,
        /// The digest from the file name or the image configuration.
        expected: Digest,
        found: Digest,
    },
    /// A file below `blobs/` has a name that is not a valid digest.
    #[error("the name of archive entry {path:?} must be a digest")]
    Name {
        path: String,
        #[source]
        source: DigestError,
    },
    /// The archive refers to a file that it does not contain.
    #[error("the archive is incomplete: {0} is missing")]
    Missing(String),
    /// The archive leaves out a file that the store cannot provide.
    #[error("the node's copy of {0} is missing, damaged or too large; send the whole archive with `shoal image load`")]
    Stored(Digest),
    #[error("blob {digest} has {found} bytes, but the manifest declares {declared}")]
    Size { digest: Digest, declared: u64, found: u64 },
    #[error(
        "the archive contains no image: it has neither manifest.json nor index.json; create it with `docker save` \
         or as an OCI layout"
    )]
    NoImage,
    /// All images in the archive are for other architectures or operating systems.
    #[error("the archive has no image for {wanted}, only for {found}")]
    Platform {
        /// This machine's platform.
        wanted: String,
        /// The platforms in the archive.
        found: String,
    },
    /// The archive exceeds [`Limits::archive_images_max`], or its indexes are nested deeper than any tool nests them.
    #[error("the archive contains more than {max} images or nests them too deeply")]
    Images { max: usize },
    /// A manifest, index or configuration is invalid.
    #[error("{path} cannot be used")]
    Document {
        path: String,
        #[source]
        source: DocumentError,
    },
    #[error("the archive contains the invalid image name {name:?}")]
    Reference {
        name: String,
        #[source]
        source: ReferenceError,
    },
    #[error("cannot store the archive's contents")]
    Io(#[source] io::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Finds and verifies the images in a spooled archive.
pub(super) fn plan<'a>(
    spool: Spool,
    stored: &'a Contents<'a>,
    blobs: &'a Blobs,
    temp: &Temp,
    limits: &'a Limits,
) -> Result<Plan<'a>, LoadError> {
    let mut plan = Plan { spool, stored, blobs, limits, images: BTreeMap::new(), generated: BTreeMap::new() };
    if plan.spool.contains(oci::INDEX) {
        oci::plan(&mut plan)?;
    } else if plan.spool.contains(docker::MANIFEST) {
        docker::plan(&mut plan, temp)?;
    } else {
        return Err(LoadError::NoImage);
    }
    Ok(plan)
}

/// The verified images of an archive, ready to be moved into the store.
pub(super) struct Plan<'a> {
    spool: Spool,
    stored: &'a Contents<'a>,
    blobs: &'a Blobs,
    limits: &'a Limits,
    /// The images, keyed by manifest digest.
    images: BTreeMap<Digest, PlannedImage>,
    /// Manifests that were generated for an archive without OCI manifests.
    generated: BTreeMap<Digest, TempFile>,
}

struct PlannedImage {
    image: Image,
    manifest: Manifest,
    references: Vec<Reference>,
}

impl Plan<'_> {
    /// Verifies an image and its blobs and adds it to the plan. If it is already in the plan, only adds the names.
    fn add_image(&mut self, digest: Digest, manifest: &[u8], references: Vec<Reference>) -> Result<(), LoadError> {
        let at = |path: &Digest| {
            let path = format!("blob {path}");
            move |source| LoadError::Document { path, source }
        };
        let manifest = Manifest::parse(manifest, self.limits).map_err(at(&digest))?;
        for blob in manifest.blobs() {
            self.check_blob(blob)?;
        }
        let config = self.document("image configuration", &manifest.config.digest)?;
        let image = manifest.clone().into_image(digest, &config).map_err(at(&manifest.config.digest))?;

        let planned = PlannedImage { image, manifest, references: Vec::new() };
        let names = &mut self.images.entry(digest).or_insert(planned).references;
        for reference in references {
            if !names.contains(&reference) {
                names.push(reference);
            }
        }

        if self.images.len() > self.limits.archive_images_max {
            return Err(LoadError::Images { max: self.limits.archive_images_max });
        }
        Ok(())
    }

    fn check_blob(&self, blob: &Descriptor) -> Result<(), LoadError> {
        let found = match self.spool.by_digest(&blob.digest) {
            Some(spooled) => spooled.bytes,
            None => match self.blobs.open_blob(&blob.digest).map_err(LoadError::Io)? {
                Some((_, bytes)) if self.stored.may_use(&blob.digest) => bytes,
                _ => return Err(LoadError::Missing(format!("blob {}", blob.digest))),
            },
        };

        if found != blob.size_bytes {
            return Err(LoadError::Size { digest: blob.digest, declared: blob.size_bytes, found });
        }
        Ok(())
    }

    /// Reads a document from the archive, or from the store if the archive does not contain it.
    fn document(&self, what: &'static str, digest: &Digest) -> Result<Vec<u8>, LoadError> {
        if let Some(spooled) = self.spool.by_digest(digest) {
            return spooled.document(what, self.limits.document_bytes_max);
        }

        let missing = || LoadError::Missing(format!("{what} {digest}"));
        if !self.stored.has_documents() {
            return Err(missing());
        }
        let (file, bytes) = self.blobs.open_blob(digest).map_err(LoadError::Io)?.ok_or_else(missing)?;
        super::store::blob::read_document(what, file, bytes, self.limits.document_bytes_max)
            .map_err(LoadError::Io)?
            .map_err(|source| LoadError::Document { path: format!("blob {digest}"), source })
    }

    pub(super) fn images(&self) -> Vec<Loaded> {
        let images = self.images.iter();
        images.map(|(digest, planned)| Loaded { references: planned.references.clone(), digest: *digest }).collect()
    }

    /// Moves the blobs into the store.
    pub(super) fn commit(mut self) -> Result<Vec<LoadedImage>, LoadError> {
        let mut wanted: BTreeSet<Digest> = self.images.keys().copied().collect();
        wanted.extend(self.images.values().flat_map(|planned| planned.manifest.blobs().map(|blob| blob.digest)));

        let mut files = Vec::new();
        for digest in wanted {
            if let Some(file) = self.generated.remove(&digest).or_else(|| self.spool.take(&digest)) {
                files.push((file, digest));
            }
        }
        self.blobs.adopt(files).map_err(LoadError::Io)?;

        let images = self.images.into_iter().map(|(digest, planned)| LoadedImage {
            loaded: Loaded { references: planned.references, digest },
            config: planned.image.config_digest,
        });
        Ok(images.collect())
    }
}

fn parse_reference(name: &str) -> Result<Reference, LoadError> {
    let shown = || name.chars().take(200).collect();
    name.parse().map_err(|source| LoadError::Reference { name: shown(), source })
}
