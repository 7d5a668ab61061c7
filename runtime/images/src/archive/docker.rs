//! Reads the layout of `docker save` before version 25: `manifest.json`, one configuration per image, and one tar per
//! layer.
//!
//! This layout has no OCI manifests, so one is generated for each image. Generation is deterministic, so nodes that
//! load the same image separately agree on its digest.

use std::io::{Read, Write};

use oci_spec::image::MediaType;
use serde::{Deserialize, Serialize};

use super::{LoadError, Plan, parse_reference, spool::Spooled};
use crate::{
    digest::Digest,
    document::{DocumentError, parse_config, parse_json},
    manifest::{BlobEntry, NewManifest},
    reference::Reference,
    store::temp::Temp,
};

pub(super) const MANIFEST: &str = "manifest.json";

/// One image in `manifest.json`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ManifestEntry {
    pub(crate) config: String,
    #[serde(default)]
    pub(crate) repo_tags: Option<Vec<String>>,
    #[serde(default)]
    pub(crate) layers: Option<Vec<String>>,
}

/// Reads `manifest.json`. Returns no entries if the archive does not contain that file.
pub(super) fn entries(plan: &Plan<'_>) -> Result<Vec<ManifestEntry>, LoadError> {
    if !plan.spool.contains(MANIFEST) {
        return Ok(Vec::new());
    }

    let document = plan.spool.by_path(MANIFEST)?.document(MANIFEST, plan.limits.document_bytes_max)?;
    let entries: Vec<ManifestEntry> =
        parse_json(MANIFEST, &document).map_err(|source| LoadError::Document { path: MANIFEST.to_owned(), source })?;
    if entries.len() > plan.limits.archive_images_max {
        return Err(LoadError::Images { max: plan.limits.archive_images_max });
    }
    Ok(entries)
}

/// Returns the names that `entries` give to the image with this configuration digest. Entries whose configuration is
/// not in the archive belong to other platforms and are ignored.
pub(super) fn references_of(
    plan: &Plan<'_>,
    entries: &[ManifestEntry],
    config: &Digest,
) -> Result<Vec<Reference>, LoadError> {
    let mut references = Vec::new();
    for entry in entries {
        if plan.spool.by_path(&entry.config).is_ok_and(|file| file.digest == *config) {
            references.extend(parse_tags(entry)?);
        }
    }
    Ok(references)
}

/// Adds all images in the archive to the plan.
pub(super) fn plan(plan: &mut Plan<'_>, temp: &Temp) -> Result<(), LoadError> {
    let entries = entries(plan)?;
    if entries.is_empty() {
        return Err(LoadError::NoImage);
    }

    for entry in entries {
        let manifest = generate_manifest(plan, &entry)?;
        let digest = Digest::of(&manifest);
        let (guard, mut file) = temp.file().map_err(LoadError::Io)?;
        file.write_all(&manifest).map_err(LoadError::Io)?;
        plan.generated.insert(digest, guard);
        plan.add_image(digest, &manifest, parse_tags(&entry)?)?;
    }
    Ok(())
}

fn parse_tags(entry: &ManifestEntry) -> Result<Vec<Reference>, LoadError> {
    let tags = entry.repo_tags.iter().flatten().filter(|tag| *tag != "<none>:<none>");
    tags.map(|tag| parse_reference(tag)).collect()
}

fn generate_manifest(plan: &Plan<'_>, entry: &ManifestEntry) -> Result<Vec<u8>, LoadError> {
    let config = plan.spool.by_path(&entry.config)?;
    check_config_name(&entry.config, config)?;
    let document = config.document("image configuration", plan.limits.document_bytes_max)?;
    let at = |source| LoadError::Document { path: entry.config.clone(), source };
    let diff_ids = parse_config(&document).map_err(at)?.diff_ids;

    let paths = entry.layers.as_deref().unwrap_or_default();
    if paths.len() != diff_ids.len() {
        return Err(at(DocumentError::Mismatch { layers: paths.len(), diff_ids: diff_ids.len() }));
    }

    let mut layers = Vec::new();
    for (path, diff_id) in paths.iter().zip(&diff_ids) {
        let layer = plan.spool.by_path(path)?;
        layers.push(descriptor(layer_type(layer, path, diff_id)?, layer));
    }

    let manifest = NewManifest::new(MediaType::ImageManifest, descriptor(MediaType::ImageConfig, config), layers);
    serde_json::to_vec(&manifest).map_err(|error| LoadError::Io(error.into()))
}

/// Verifies the digest in a configuration's file name, if there is one. Docker always writes one.
fn check_config_name(path: &str, config: &Spooled) -> Result<(), LoadError> {
    let named = path.strip_suffix(".json").and_then(|name| Digest::from_hex(name).ok());
    match named {
        Some(expected) if expected != config.digest => {
            Err(LoadError::Digest { path: path.to_owned(), expected, found: config.digest })
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns a layer's media type. The digest of an uncompressed layer must equal its diff ID. A gzipped layer is
/// verified when it is unpacked.
fn layer_type(layer: &Spooled, path: &str, diff_id: &Digest) -> Result<MediaType, LoadError> {
    if layer.digest == *diff_id {
        return Ok(MediaType::ImageLayer);
    }

    let mut magic = Vec::new();
    layer.open()?.take(2).read_to_end(&mut magic).map_err(LoadError::Io)?;
    if magic == [0x1f, 0x8b] {
        return Ok(MediaType::ImageLayerGzip);
    }
    Err(LoadError::Digest { path: path.chars().take(200).collect(), expected: *diff_id, found: layer.digest })
}

fn descriptor(media_type: MediaType, blob: &Spooled) -> BlobEntry {
    BlobEntry { media_type, digest: blob.digest, size: blob.bytes }
}
