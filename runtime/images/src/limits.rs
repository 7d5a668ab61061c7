//! Limits the memory and disk space that an untrusted image can consume.
//!
//! Each limit is checked before the resource is used. The defaults accept every ordinary image.

/// Inclusive limits for archives, documents and layers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of a manifest, index or configuration, which is parsed in memory. The default is 4 MiB, the size
    /// that registries accept.
    pub document_bytes_max: u64,
    /// Maximum number of entries in an archive. The default is 20,000. An image needs two or three per layer.
    pub archive_entries_max: u64,
    /// Maximum length of a path in an archive. Together with `archive_entries_max`, it limits the memory used for
    /// names. The default is 512. The longest real paths are `blobs/sha256/` followed by 64 digits.
    pub archive_path_bytes_max: u64,
    /// Maximum size of an archive after decompression. The default is 64 GiB.
    pub archive_bytes_max: u64,
    /// Maximum number of images in an archive. The default is 256.
    pub archive_images_max: usize,
    /// Maximum number of layers in an image. The default is 127, as in Docker. Overlayfs supports 500.
    pub layers_max: usize,
    /// Maximum stored size of a blob. The default is 16 GiB.
    pub blob_bytes_max: u64,
    /// Maximum size of a layer after decompression, including tar headers and holes. The default is 32 GiB.
    pub layer_bytes_max: u64,
    /// Maximum number of entries in a layer. The default is 2 million, about four times a full desktop distribution.
    pub layer_entries_max: u64,
    /// Maximum total length of a layer's directory paths and default ACLs, which are kept in memory. The default is
    /// 128 MiB.
    pub layer_directory_bytes_max: u64,
    /// Maximum length of a path or link target in a layer. The default is 4,096, the kernel's limit.
    pub layer_path_bytes_max: u64,
    /// Maximum number of path components below the layer root. The default is 256.
    pub layer_depth_max: usize,
    /// Maximum size of one entry's extended headers (long names and xattrs). The default is 1 MiB.
    pub extension_bytes_max: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            document_bytes_max: 4 << 20,
            archive_entries_max: 20_000,
            archive_path_bytes_max: 512,
            archive_bytes_max: 64 << 30,
            archive_images_max: 256,
            layers_max: 127,
            blob_bytes_max: 16 << 30,
            layer_bytes_max: 32 << 30,
            layer_entries_max: 2_000_000,
            layer_directory_bytes_max: 128 << 20,
            layer_path_bytes_max: 4096,
            layer_depth_max: 256,
            extension_bytes_max: 1 << 20,
        }
    }
}
