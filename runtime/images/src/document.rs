//! Parses image manifests and configurations and checks them against each other.
//!
//! The digests of the documents have already been verified, but their contents may be invalid. In the resulting
//! [`Image`], every layer has a diff ID and all [`Limits`] are met.

mod lenient;

use std::collections::BTreeSet;

use oci_spec::image::{Descriptor as OciDescriptor, ImageConfiguration, ImageManifest, Os};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{
    digest::{Digest, DigestError},
    limits::Limits,
    reference::Reference,
};

/// A blob's digest and length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Descriptor {
    pub digest: Digest,
    /// The size declared in the manifest. For a manifest that has not been fetched yet, the maximum allowed size.
    pub size_bytes: u64,
}

/// A layer of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layer {
    /// The layer as stored, which may be compressed.
    pub blob: Descriptor,
    /// The digest of the uncompressed tar.
    pub diff_id: Digest,
}

/// An image whose blobs are all in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Image {
    /// The manifest digest, which nodes use to identify the image to each other.
    pub digest: Digest,
    /// The configuration digest, which Docker shows as the image ID.
    pub config_digest: Digest,
    /// The OCI configuration, including the command, environment and user.
    pub config: ImageConfiguration,
    pub docker: DockerConfig,
    /// The layers, lowest first.
    pub layers: Vec<Layer>,
    /// The total stored size of the configuration and the layers.
    pub size_bytes: u64,
    /// The image's names in this store.
    pub references: BTreeSet<Reference>,
    /// The digests of the multi-platform indexes through which the image was fetched. They also identify the image.
    pub indexes: BTreeSet<Digest>,
}

/// Docker's extensions to the OCI image configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct DockerConfig {
    pub healthcheck: Option<ImageHealth>,
    /// The shell for commands in shell form. The default is `/bin/sh -c`.
    pub shell: Option<Vec<String>>,
    /// The instructions that run when another image is built from this one.
    pub on_build: Option<Vec<String>>,
}

/// An image's `HEALTHCHECK`. Times are in nanoseconds; 0 or `None` means the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ImageHealth {
    /// `NONE`, `CMD` and a command, or `CMD-SHELL` and a command line.
    pub test: Option<Vec<String>>,
    /// The time between checks.
    pub interval: Option<i64>,
    pub timeout: Option<i64>,
    /// The time after the container starts during which failures are ignored.
    pub start_period: Option<i64>,
    /// The time between checks during the start period.
    pub start_interval: Option<i64>,
    /// The number of consecutive failures after which the container is unhealthy.
    pub retries: Option<i64>,
}

/// The part of an image configuration that contains the [`DockerConfig`].
#[derive(Default, Deserialize)]
#[serde(default)]
struct Extended {
    config: Option<DockerConfig>,
}

/// The reason why a manifest or configuration was rejected.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    /// The document exceeds [`Limits::document_bytes_max`].
    #[error("the {what} is {bytes} bytes long, but at most {max} are allowed")]
    TooLong { what: &'static str, bytes: u64, max: u64 },
    /// The document is not valid JSON or does not have the expected structure.
    #[error("the {what} is malformed")]
    Json {
        what: &'static str,
        #[source]
        source: serde_json::Error,
    },
    #[error("the {what} contains an invalid digest")]
    Digest {
        what: &'static str,
        #[source]
        source: DigestError,
    },
    /// The image exceeds [`Limits::layers_max`].
    #[error("the image has {layers} layers, but at most {max} are allowed")]
    Layers { layers: usize, max: usize },
    /// A blob exceeds [`Limits::blob_bytes_max`].
    #[error("the manifest declares a blob of {bytes} bytes, but at most {max} are allowed")]
    Blob { bytes: u64, max: u64 },
    #[error("the manifest lists {layers} layers, but the configuration lists {diff_ids} diff ids")]
    Mismatch { layers: usize, diff_ids: usize },
    #[error("the image is for {}, but only linux images can run here", .0.to_string().escape_debug())]
    Os(Os),
}

/// The blobs that a manifest refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Manifest {
    pub(super) config: Descriptor,
    pub(super) layers: Vec<Descriptor>,
}

pub(super) fn parse_json<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, DocumentError> {
    serde_json::from_slice(bytes).map_err(|source| DocumentError::Json { what, source })
}

impl Manifest {
    pub(super) fn parse(bytes: &[u8], limits: &Limits) -> Result<Self, DocumentError> {
        let manifest: ImageManifest = parse_json("manifest", bytes)?;
        let layers = manifest.layers().len();
        if layers > limits.layers_max {
            return Err(DocumentError::Layers { layers, max: limits.layers_max });
        }

        let config = descriptor(manifest.config(), limits.document_bytes_max)?;
        let layers = manifest.layers().iter().map(|layer| descriptor(layer, limits.blob_bytes_max));
        Ok(Self { config, layers: layers.collect::<Result<_, _>>()? })
    }

    /// Returns the configuration blob, followed by the layers.
    pub(super) fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        std::iter::once(&self.config).chain(&self.layers)
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.blobs().fold(0, |sum, blob| sum.saturating_add(blob.size_bytes))
    }

    /// Combines the manifest with its configuration.
    pub(super) fn into_image(self, digest: Digest, config: &[u8]) -> Result<Image, DocumentError> {
        let Config { oci: config, docker, diff_ids } = parse_config(config)?;
        if diff_ids.len() != self.layers.len() {
            return Err(DocumentError::Mismatch { layers: self.layers.len(), diff_ids: diff_ids.len() });
        }

        let size_bytes = self.size_bytes();
        let layers = self.layers.into_iter().zip(diff_ids).map(|(blob, diff_id)| Layer { blob, diff_id }).collect();
        Ok(Image {
            digest,
            config_digest: self.config.digest,
            config,
            docker,
            layers,
            size_bytes,
            references: BTreeSet::new(),
            indexes: BTreeSet::new(),
        })
    }
}

/// A parsed image configuration.
pub(super) struct Config {
    oci: ImageConfiguration,
    docker: DockerConfig,
    pub(super) diff_ids: Vec<Digest>,
}

pub(super) fn parse_config(bytes: &[u8]) -> Result<Config, DocumentError> {
    let what = "image configuration";
    let mut document = parse_json(what, bytes)?;
    lenient::normalise(&mut document);

    let malformed = |source| DocumentError::Json { what, source };
    let config = ImageConfiguration::deserialize(&document).map_err(malformed)?;
    let docker = Extended::deserialize(&document).map_err(malformed)?.config.unwrap_or_default();
    if *config.os() != Os::Linux {
        return Err(DocumentError::Os(config.os().clone()));
    }

    let diff_ids = config.rootfs().diff_ids().iter().map(|id| id.parse());
    let diff_ids = diff_ids.collect::<Result<_, _>>().map_err(|source| DocumentError::Digest { what, source })?;
    Ok(Config { oci: config, docker, diff_ids })
}

pub(super) fn descriptor(from: &OciDescriptor, bytes_max: u64) -> Result<Descriptor, DocumentError> {
    let digest = digest_of("manifest", from)?;
    if from.size() > bytes_max {
        return Err(DocumentError::Blob { bytes: from.size(), max: bytes_max });
    }
    Ok(Descriptor { digest, size_bytes: from.size() })
}

pub(super) fn digest_of(what: &'static str, from: &OciDescriptor) -> Result<Digest, DocumentError> {
    from.digest().as_ref().parse().map_err(|source| DocumentError::Digest { what, source })
}
