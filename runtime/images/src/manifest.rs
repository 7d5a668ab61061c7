//! The manifests that shoal writes.
//!
//! The digest of a manifest identifies an image in the cluster, so every release must encode the same image to the
//! same bytes. For that reason, these types do not come from a library, and the order of their fields must not change.

use oci_spec::image::MediaType;
use serde::Serialize;

use crate::digest::Digest;

pub(crate) const SCHEMA_VERSION: u32 = 2;

/// The manifest of an image that is being created.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NewManifest {
    schema_version: u32,
    media_type: MediaType,
    config: BlobEntry,
    layers: Vec<BlobEntry>,
}

impl NewManifest {
    /// Creates a manifest. The lowest layer comes first.
    pub fn new(media_type: MediaType, config: BlobEntry, layers: Vec<BlobEntry>) -> Self {
        Self { schema_version: SCHEMA_VERSION, media_type, config, layers }
    }
}

/// A reference to a blob in a manifest or an index.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BlobEntry {
    pub media_type: MediaType,
    pub digest: Digest,
    /// The size in bytes.
    pub size: u64,
}

/// Encodes a document as JSON with sorted keys.
pub(crate) fn to_sorted_json(document: &impl Serialize) -> std::io::Result<Vec<u8>> {
    Ok(serde_json::to_value(document)?.to_string().into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_are_stable() {
        let digest = Digest::of(b"{}");
        let config = BlobEntry { media_type: "c".into(), digest, size: 2 };
        let manifest = NewManifest::new("m".into(), config, Vec::new());

        let loaded = serde_json::to_string(&manifest).unwrap();
        assert_eq!(
            loaded.replace(&digest.to_string(), "d"),
            r#"{"schemaVersion":2,"mediaType":"m","config":{"mediaType":"c","digest":"d","size":2},"layers":[]}"#
        );

        let built = String::from_utf8(to_sorted_json(&manifest).unwrap()).unwrap();
        assert_eq!(
            built.replace(&digest.to_string(), "d"),
            r#"{"config":{"digest":"d","mediaType":"c","size":2},"layers":[],"mediaType":"m","schemaVersion":2}"#
        );
    }
}
