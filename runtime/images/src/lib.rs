//! OCI images: fetched, read from archives, built from an executable, kept by digest, and unpacked for overlayfs.
//!
//! Input: archives (`docker save`, OCI layout), registries, blobs that another node sent, or an executable on disk.
//! Output: verified blobs, and layer directories that overlayfs can stack. All input is untrusted: [`Limits`] bounds
//! sizes, counts and paths, and every byte is checked against its digest before anything refers to it. Calls block,
//! except those of [`registry`]; asynchronous callers wrap them in `spawn_blocking`.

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
pub use layer::{LayerError, Unpacked};
pub use limits::Limits;
pub use reference::{Reference, ReferenceError};
pub use save::SaveError;
pub use store::{
    BlobError, BlobWriter, ImageHold, ImageStore, ImageSummary, Pruned, StoreError, UnfinishedBlob, UnpackError,
};
pub use tar_stream::TarError;
