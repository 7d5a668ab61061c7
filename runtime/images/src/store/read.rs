//! Reads an image from the store, or lists the blobs that it still needs.
//!
//! An image is identified by the digest of its manifest, or by the digest of a multi-platform index that leads to the
//! manifest for this machine.

use std::collections::BTreeSet;

use oci_spec::image::ImageIndex;

use super::{ImageStore, StoreError, blob::read_document, io_error};
use crate::{
    architecture::{self, Architecture},
    digest::Digest,
    document::{Descriptor, Image, Manifest, descriptor, parse_json},
    platform,
};

/// The result of looking up a digest.
enum Lookup {
    /// The manifest is in the store.
    Manifest(Digest, Manifest),
    /// This index or manifest must be fetched first.
    Missing(Descriptor),
}

impl ImageStore {
    /// Returns the image with this manifest or index digest. The image must be complete, but need not be registered.
    ///
    /// # Errors
    /// Returns [`StoreError::Incomplete`] if blobs are missing, [`StoreError::Document`] if a document is invalid,
    /// [`StoreError::Platform`] if the image is for other platforms, and [`StoreError::Io`] if the disk fails.
    pub fn image(&self, digest: &Digest) -> Result<Image, StoreError> {
        let (manifest_digest, manifest) = match self.follow(digest)? {
            Lookup::Manifest(digest, manifest) => (digest, manifest),
            Lookup::Missing(_) => return Err(StoreError::Incomplete { digest: *digest, missing: 1 }),
        };
        let missing = self.missing_of(&manifest).len();
        if missing > 0 {
            return Err(StoreError::Incomplete { digest: *digest, missing });
        }

        let config_digest = manifest.config.digest;
        let config = self.document("image configuration", &config_digest)?;
        let config = config.ok_or(StoreError::Incomplete { digest: *digest, missing: 1 })?;
        let mut image = manifest
            .into_image(manifest_digest, &config)
            .map_err(|source| StoreError::Document { digest: config_digest, source })?;

        if let Some(record) = self.index.lock().images.get(&manifest_digest) {
            image.references = record.references.clone();
            image.indexes = record.indexes.clone();
        }
        Ok(image)
    }

    /// Returns the next blobs that an image needs: first its index or manifest, then the manifest for this machine,
    /// and then the configuration and the layers.
    ///
    /// To fetch an image, fetch the returned blobs until the list is empty, and then [register](ImageStore::register)
    /// the image. The sizes are upper limits for [`ImageStore::writer`].
    ///
    /// # Errors
    /// Returns [`StoreError::Document`] if a stored document is invalid or exceeds a limit, [`StoreError::Platform`]
    /// if the image is for other platforms, and [`StoreError::Io`] if the disk fails.
    pub fn missing(&self, digest: &Digest) -> Result<Vec<Descriptor>, StoreError> {
        match self.follow(digest)? {
            Lookup::Manifest(_, manifest) => Ok(self.missing_of(&manifest)),
            Lookup::Missing(document) => Ok(vec![document]),
        }
    }

    /// Returns the architecture of an image, or the document that the store lacks to tell. No layer is needed.
    ///
    /// # Errors
    /// Returns [`StoreError::Document`] if a document is invalid, and [`StoreError::Io`] if the disk fails.
    pub fn architecture(&self, digest: &Digest) -> Result<Architecture, StoreError> {
        let unusable = |source| StoreError::Document { digest: *digest, source };
        let Some(manifest) = self.document("manifest", digest)? else {
            return Ok(Architecture::Needs(Descriptor { digest: *digest, size_bytes: self.limits.document_bytes_max }));
        };

        let found = architecture::of_manifest(&manifest, &self.limits).map_err(unusable)?;
        if let Architecture::Needs(config) = found
            && let Some(config) = self.document("image configuration", &config.digest)?
        {
            return architecture::of_configuration(&config).map(Architecture::Known).map_err(unusable);
        }
        Ok(found)
    }

    fn missing_of(&self, manifest: &Manifest) -> Vec<Descriptor> {
        let missing: BTreeSet<_> = manifest.blobs().filter(|blob| !self.blobs.contains(&blob.digest)).collect();
        missing.into_iter().copied().collect()
    }

    fn follow(&self, digest: &Digest) -> Result<Lookup, StoreError> {
        let unusable = |source| StoreError::Document { digest: *digest, source };
        let bytes_max = self.limits.document_bytes_max;
        let Some(bytes) = self.document("manifest", digest)? else {
            return Ok(Lookup::Missing(Descriptor { digest: *digest, size_bytes: bytes_max }));
        };

        if !platform::is_index(&bytes).map_err(unusable)? {
            let manifest = Manifest::parse(&bytes, &self.limits).map_err(unusable)?;
            return Ok(Lookup::Manifest(*digest, manifest));
        }

        let index: ImageIndex = parse_json("image index", &bytes).map_err(unusable)?;
        let Some(part) = platform::choose(&index) else {
            let found = platform::listed(index.manifests().iter().filter_map(platform::shown).collect());
            return Err(StoreError::Platform { digest: *digest, wanted: platform::host(), found });
        };

        let part = descriptor(part, bytes_max).map_err(unusable)?;
        match self.manifest(&part.digest)? {
            Some(manifest) => Ok(Lookup::Manifest(part.digest, manifest)),
            None => Ok(Lookup::Missing(part)),
        }
    }

    /// Returns the manifest that a digest refers to, directly or through an index, if it is in the store.
    pub(super) fn manifest_of(&self, digest: &Digest) -> Result<Option<(Digest, Manifest)>, StoreError> {
        match self.follow(digest)? {
            Lookup::Manifest(digest, manifest) => Ok(Some((digest, manifest))),
            Lookup::Missing(_) => Ok(None),
        }
    }

    fn manifest(&self, digest: &Digest) -> Result<Option<Manifest>, StoreError> {
        let Some(bytes) = self.document("manifest", digest)? else { return Ok(None) };
        let manifest = Manifest::parse(&bytes, &self.limits);
        manifest.map(Some).map_err(|source| StoreError::Document { digest: *digest, source })
    }

    /// Reads a document. A corrupt document is removed and reported as missing.
    pub(super) fn document(&self, what: &'static str, digest: &Digest) -> Result<Option<Vec<u8>>, StoreError> {
        let read = || {
            let Some((file, bytes)) = self.blobs.open_blob(digest)? else { return Ok(None) };
            read_document(what, file, bytes, self.limits.document_bytes_max).map(Some)
        };

        match read().map_err(io_error("read", &self.root.join("blobs/sha256").join(digest.hex())))? {
            Some(Ok(document)) if Digest::of(&document) != *digest => {
                self.blobs.remove_if_damaged(digest);
                Ok(None)
            }
            Some(document) => document.map(Some).map_err(|source| StoreError::Document { digest: *digest, source }),
            None => Ok(None),
        }
    }
}
