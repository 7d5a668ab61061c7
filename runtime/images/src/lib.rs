//! Pulls, pushes, loads, stores and unpacks OCI images.
//!
//! Images come from registries, from archives (`docker save` or an OCI layout), or as blobs from other nodes. The
//! store keeps the blobs by digest and unpacks layers into directories for overlayfs.
//!
//! All input is untrusted. [`Limits`] restricts sizes, counts and paths, and every blob is verified against its digest
//! before it is used. All functions outside [`registry`] block, so async callers wrap them in `spawn_blocking`.

#[cfg(feature = "store")]
mod architecture;
#[cfg(feature = "store")]
mod archive;
mod compression;
mod digest;
#[cfg(feature = "store")]
pub mod disk;
#[cfg(feature = "store")]
mod document;
#[cfg(feature = "store")]
mod layer;
mod limits;
#[cfg(feature = "store")]
pub mod manifest;
#[cfg(feature = "store")]
mod platform;
#[cfg(feature = "store")]
pub mod progress;
#[cfg(feature = "store")]
mod read_ahead;
mod reference;
#[cfg(feature = "store")]
pub mod registry;
#[cfg(feature = "store")]
mod save;
#[cfg(feature = "store")]
mod store;
#[cfg(feature = "store")]
mod tar_stream;

#[cfg(feature = "store")]
pub use architecture::Architecture;
#[cfg(feature = "store")]
pub use archive::{LoadError, Loaded};
pub use compression::{CompressionError, decompress};
pub use digest::{Digest, DigestError, Hasher, HashingReader, HashingWriter};
#[cfg(feature = "store")]
pub use document::{Descriptor, DockerConfig, DocumentError, Image, ImageHealth, Layer};
#[cfg(feature = "store")]
pub use layer::merge::Destination;
#[cfg(feature = "store")]
pub use layer::{LayerError, Unpacked, extract_files};
pub use limits::Limits;
pub use reference::{Reference, ReferenceError};
#[cfg(feature = "store")]
pub use save::SaveError;
#[cfg(feature = "store")]
pub use store::{
    BlobError, BlobWriter, Deployed, ImageHold, ImageStore, ImageSummary, Part, Pruned, Registered, StoreError,
    UnfinishedBlob, UnpackError, Usage,
};
#[cfg(feature = "store")]
pub use tar_stream::TarError;

/// The part of the registry client that reads the user's credentials.
#[cfg(not(feature = "store"))]
pub mod registry {
    mod credentials;

    pub use credentials::{CredentialsError, Login, find as find_login, logins_file};
}

/// In an image archive, a symbolic link to this prefix and a digest stands for data that the store already has.
pub const STORED_LINK_PREFIX: &str = "/shoal/stored/";
