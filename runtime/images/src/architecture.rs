//! Finds out whether an image runs on only one of the architectures that nodes can have.

use oci_spec::image::{Arch, ImageIndex, Os};
use serde::Deserialize;

use crate::document::{Descriptor, DocumentError, Manifest, parse_json};
use crate::limits::Limits;
use crate::platform;

/// What the documents that have been read so far say about an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Architecture {
    /// `amd64` or `arm64`, or `None` if the image is for both or for neither.
    Known(Option<&'static str>),
    /// This document must be read next.
    Needs(Descriptor),
}

#[derive(Deserialize)]
struct Configuration {
    architecture: Option<String>,
}

/// Reads an index or a manifest.
pub(crate) fn of_manifest(document: &[u8], limits: &Limits) -> Result<Architecture, DocumentError> {
    if !platform::is_index(document)? {
        return Ok(Architecture::Needs(Manifest::parse(document, limits)?.config));
    }

    let index: ImageIndex = parse_json("image index", document)?;
    Ok(Architecture::Known(match (has_image(&index, &Arch::Amd64), has_image(&index, &Arch::ARM64)) {
        (true, false) => Some("amd64"),
        (false, true) => Some("arm64"),
        _ => None,
    }))
}

fn has_image(index: &ImageIndex, architecture: &Arch) -> bool {
    index.manifests().iter().filter(|part| platform::is_image(part)).any(|part| {
        let platform = part.platform().as_ref();
        platform.is_none_or(|platform| platform.architecture() == architecture && *platform.os() == Os::Linux)
    })
}

/// Reads an image configuration. A 32-bit image needs the 64-bit architecture of its family.
pub(crate) fn of_configuration(document: &[u8]) -> Result<Option<&'static str>, DocumentError> {
    let configuration: Configuration = parse_json("image configuration", document)?;
    Ok(match configuration.architecture.as_deref() {
        Some("amd64" | "x86_64" | "386") => Some("amd64"),
        Some("arm64" | "aarch64" | "arm") => Some("arm64"),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn index_is_limited_only_if_it_lacks_one_architecture() {
        for (platforms, expected) in [
            (["linux/amd64", "linux/arm64"], None),
            (["linux/amd64", "unknown/unknown"], Some("amd64")),
            (["windows/amd64", "linux/arm64"], Some("arm64")),
            (["linux/s390x", "linux/riscv64"], None),
        ] {
            let manifests = platforms.map(|platform| {
                let (os, architecture) = platform.split_once('/').unwrap();
                json!({
                    "mediaType": "application/vnd.oci.image.manifest.v1+json", "size": 1,
                    "digest": format!("sha256:{}", "0".repeat(64)),
                    "platform": { "os": os, "architecture": architecture },
                })
            });
            let index = json!({ "schemaVersion": 2, "manifests": manifests }).to_string();
            assert_eq!(of_manifest(index.as_bytes(), &Limits::default()).unwrap(), Architecture::Known(expected));
        }
    }
}
