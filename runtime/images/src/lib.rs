//! Pulls, pushes, loads, stores and unpacks OCI images.
//!
//! Images come from registries, from archives (`docker save` or an OCI layout), or as blobs from other nodes. The
//! store keeps the blobs by digest and unpacks layers into directories for overlayfs.
//!
//! All input is untrusted. [`Limits`] restricts sizes, counts and paths, and every blob is verified against its digest
//! before it is used. All functions outside [`registry`] block, so async callers wrap them in `spawn_blocking`.

mod archive;
mod compression;
mod digest;
pub mod disk;
mod document;
mod layer;
mod limits;
mod platform;
pub mod progress;
mod read_ahead;
mod reference;
pub mod registry;
mod save;
mod store;
mod tar_stream;

pub use archive::{LoadError, Loaded};
pub use compression::CompressionError;
pub use digest::{Digest, DigestError, Hasher, HashingReader, HashingWriter};
pub use document::{Descriptor, DockerConfig, DocumentError, Image, ImageHealth, Layer};
pub use layer::merge::Destination;
pub use layer::{LayerError, Unpacked, extract_files};
pub use limits::Limits;
pub use reference::{Reference, ReferenceError};
pub use save::SaveError;
pub use store::{
    BlobError, BlobWriter, ImageHold, ImageStore, ImageSummary, Part, Pruned, StoreError, UnfinishedBlob, UnpackError,
};
pub use tar_stream::TarError;
