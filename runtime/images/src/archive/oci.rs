//! Reads the OCI image layout, in which `index.json` lists manifests and multi-platform indexes by digest.
//!
//! Only images for this machine's platform are loaded. Their names come from annotations or from an accompanying
//! `manifest.json`. See "Image Layout" and "Image Index" in the OCI image specification.

use oci_spec::image::{ANNOTATION_REF_NAME, Descriptor as OciDescriptor, ImageIndex};

use super::{LoadError, Plan, docker, parse_reference};
use crate::{
    document::{Manifest, digest_of, parse_json},
    platform::{self, annotation, fits, is_image, is_index},
    reference::Reference,
};

pub(super) const INDEX: &str = "index.json";
/// The annotation in which containerd and Docker store the full image name.
const ANNOTATION_IMAGE_NAME: &str = "io.containerd.image.name";
/// Maximum nesting of indexes: `index.json`, a multi-platform index, and one more level.
const DEPTH_MAX: usize = 3;

/// Adds all images in the archive that can run on this machine to the plan.
pub(super) fn plan(plan: &mut Plan<'_>) -> Result<(), LoadError> {
    let document = plan.spool.by_path(INDEX)?.document(INDEX, plan.limits.document_bytes_max)?;
    let index: ImageIndex =
        parse_json(INDEX, &document).map_err(|source| LoadError::Document { path: INDEX.to_owned(), source })?;
    if index.manifests().len() > plan.limits.archive_images_max {
        return Err(LoadError::Images { max: plan.limits.archive_images_max });
    }

    let tags = docker::entries(plan)?;
    let mut foreign = Vec::new();
    for descriptor in index.manifests().iter().filter(|descriptor| is_image(descriptor)) {
        if fits(descriptor) {
            let references = annotated_references(descriptor)?;
            add(plan, descriptor, references, &tags, &mut foreign, 1)?;
        } else if let Some(platform) = platform::shown(descriptor) {
            foreign.push(platform);
        }
    }

    if !plan.images.is_empty() {
        return Ok(());
    }
    if foreign.is_empty() {
        return Err(LoadError::NoImage);
    }
    Err(LoadError::Platform { wanted: platform::host(), found: platform::listed(foreign) })
}

/// Adds the image that a descriptor refers to. For an index, adds the entry that matches this machine.
fn add(
    plan: &mut Plan<'_>,
    descriptor: &OciDescriptor,
    mut references: Vec<Reference>,
    tags: &[docker::ManifestEntry],
    foreign: &mut Vec<String>,
    depth: usize,
) -> Result<(), LoadError> {
    let digest =
        digest_of("index", descriptor).map_err(|source| LoadError::Document { path: INDEX.to_owned(), source })?;
    let at = |source| LoadError::Document { path: format!("blob {digest}"), source };
    let document = plan.document("manifest", &digest)?;

    if !is_index(&document).map_err(at)? {
        let manifest = Manifest::parse(&document, plan.limits).map_err(at)?;
        let named = docker::references_of(plan, tags, &manifest.config.digest)?;
        references.extend(named);
        return plan.add_image(digest, &document, references);
    }

    if depth >= DEPTH_MAX {
        return Err(LoadError::Images { max: plan.limits.archive_images_max });
    }
    let index: ImageIndex = parse_json("image index", &document).map_err(at)?;
    match platform::choose(&index) {
        Some(part) => add(plan, part, references, tags, foreign, depth + 1),
        None => {
            foreign.extend(index.manifests().iter().filter_map(platform::shown));
            Ok(())
        }
    }
}

/// Returns the image name from a descriptor's annotations, preferring containerd's full name over the OCI name.
///
/// The OCI name may be a full reference, a repository, or only a tag. `latest` is treated as a tag and ignored.
fn annotated_references(descriptor: &OciDescriptor) -> Result<Vec<Reference>, LoadError> {
    if let Some(name) = annotation(descriptor, ANNOTATION_IMAGE_NAME) {
        return Ok(without_digest(parse_reference(name)?));
    }
    let name = annotation(descriptor, ANNOTATION_REF_NAME).filter(|name| *name != "latest");
    Ok(name.and_then(|name| name.parse().ok()).map_or_default(without_digest))
}

/// Removes the digest from a name, because the manifest in the archive may differ from the registry's manifest.
fn without_digest(reference: Reference) -> Vec<Reference> {
    reference.without_digest().into_iter().collect()
}
