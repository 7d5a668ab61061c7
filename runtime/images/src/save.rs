//! Writes images to an archive in the layout that `docker save` has used since version 25.
//!
//! The archive contains an OCI layout and a `manifest.json`, so every Docker version, OCI tools and shoal can load it.
//! Saving the same images always produces the same bytes.

use std::{
    collections::BTreeSet,
    io::{self, Read, Write},
};

use oci_spec::image::MediaType;
use serde::Serialize;
use tar::{Builder, EntryType, Header};

use super::{
    archive::ManifestEntry,
    digest::Digest,
    manifest::{BlobEntry, SCHEMA_VERSION, to_sorted_json},
    reference::Reference,
    store::{ImageStore, StoreError},
};

/// The contents of `oci-layout`.
const LAYOUT: &[u8] = br#"{"imageLayoutVersion":"1.0.0"}"#;

/// The contents of `index.json`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Index {
    schema_version: u32,
    manifests: Vec<IndexEntry>,
}

#[derive(Serialize)]
struct IndexEntry {
    #[serde(flatten)]
    manifest: BlobEntry,
    #[serde(skip_serializing_if = "Option::is_none")]
    annotations: Option<Annotations>,
}

#[derive(Serialize)]
struct Annotations {
    #[serde(rename = "io.containerd.image.name")]
    name: String,
    #[serde(rename = "org.opencontainers.image.ref.name")]
    tag: Option<String>,
}

/// An error from saving images. The output is incomplete.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// An image is incomplete, or the store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Writing the archive or reading a blob failed.
    #[error("cannot write the archive")]
    Io(#[from] io::Error),
}

impl ImageStore {
    /// Writes images to one archive. Each image is named by the reference that is paired with it.
    ///
    /// # Errors
    /// Returns a [`SaveError`], and leaves the archive incomplete.
    pub fn save(&self, images: &[(Digest, Option<Reference>)], archive: impl Write) -> Result<(), SaveError> {
        let mut tar = Builder::new(archive);
        let mut manifests = Vec::new();
        let mut entries = Vec::new();
        let mut blobs = BTreeSet::new();
        for (digest, reference) in images {
            let image = self.image(digest)?;
            let parts = image.layers.iter().map(|layer| layer.blob.digest);
            blobs.extend(parts.chain([image.digest, image.config_digest]));
            manifests.push(self.descriptor(&image.digest, reference.as_ref())?);
            entries.push(ManifestEntry {
                config: path(&image.config_digest),
                repo_tags: Some(reference.iter().map(ToString::to_string).collect()),
                layers: Some(image.layers.iter().map(|layer| path(&layer.blob.digest)).collect()),
            });
        }

        directory(&mut tar, "blobs/")?;
        directory(&mut tar, "blobs/sha256/")?;
        for digest in blobs {
            let (blob, bytes) = self.blob(&digest)?;
            append(&mut tar, &path(&digest), bytes, blob)?;
        }

        let index = Index { schema_version: SCHEMA_VERSION, manifests };
        for (name, bytes) in [
            ("index.json", to_sorted_json(&index)?),
            ("manifest.json", to_sorted_json(&entries)?),
            ("oci-layout", LAYOUT.to_vec()),
        ] {
            append(&mut tar, name, bytes.len() as u64, &bytes[..])?;
        }

        tar.into_inner()?.flush()?;
        Ok(())
    }

    fn blob(&self, digest: &Digest) -> Result<(impl Read + use<>, u64), SaveError> {
        let found = self.open_blob(digest).ok_or(StoreError::Incomplete { digest: *digest, missing: 1 })?;
        Ok(found)
    }

    fn descriptor(&self, digest: &Digest, reference: Option<&Reference>) -> Result<IndexEntry, SaveError> {
        let (_, size) = self.blob(digest)?;
        let manifest = BlobEntry { media_type: MediaType::ImageManifest, digest: *digest, size };
        let annotations = reference
            .map(|reference| Annotations { name: reference.canonical(), tag: reference.tag().map(str::to_owned) });
        Ok(IndexEntry { manifest, annotations })
    }
}

fn path(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

fn header(kind: EntryType, mode: u32, bytes: u64) -> Header {
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(bytes);
    header
}

fn directory(tar: &mut Builder<impl Write>, path: &str) -> io::Result<()> {
    tar.append_data(&mut header(EntryType::Directory, 0o755, 0), path, io::empty())
}

fn append(tar: &mut Builder<impl Write>, path: &str, bytes: u64, content: impl Read) -> io::Result<()> {
    tar.append_data(&mut header(EntryType::Regular, 0o444, bytes), path, content.take(bytes))
}
