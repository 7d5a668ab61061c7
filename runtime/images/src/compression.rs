//! Detects a stream's compression format from its first bytes and decompresses the stream.
//!
//! Media types are ignored because they are often wrong. The caller must limit the size of the output.

mod zstd;

use std::io::{self, BufRead, BufReader, Read};

use flate2::bufread::MultiGzDecoder;
#[cfg(feature = "store")]
use oci_spec::image::MediaType;

use zstd::Frames;

const BUFFER_BYTES: usize = 64 << 10;

/// The reason why a stream cannot be decompressed.
#[derive(Debug, thiserror::Error)]
pub enum CompressionError {
    #[error("cannot read the first bytes")]
    Read(#[from] io::Error),
    #[error("{format} compression is not supported; use gzip, zstd or no compression")]
    Unsupported { format: &'static str },
}

/// A reader that returns the decompressed bytes.
pub(super) enum Decoder<R> {
    Plain(BufReader<R>),
    Gzip(Box<MultiGzDecoder<BufReader<R>>>),
    Zstd(Box<Frames<BufReader<R>>>),
}

impl<R: Read> Decoder<R> {
    pub(super) fn new(inner: R) -> Result<Self, CompressionError> {
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, inner);
        let unsupported = |format| Err(CompressionError::Unsupported { format });
        match fill(&mut reader)? {
            [0x1f, 0x8b, ..] => Ok(Self::Gzip(Box::new(MultiGzDecoder::new(reader)))),
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
                Ok(Self::Zstd(Box::new(Frames::new(reader))))
            }
            [0xfd, b'7', b'z', b'X', b'Z', ..] => unsupported("xz"),
            [b'B', b'Z', b'h', ..] => unsupported("bzip2"),
            _ => Ok(Self::Plain(reader)),
        }
    }
}

/// Returns a reader for the decompressed contents of a stream. An uncompressed stream is passed through.
///
/// # Errors
/// Fails if the stream cannot be read or has an unsupported format.
pub fn decompress(stream: impl Read) -> Result<impl Read, CompressionError> {
    Decoder::new(stream)
}

/// Returns the media type that matches a layer's compression.
#[cfg(feature = "store")]
pub(super) fn layer_type(blob: impl Read) -> Result<MediaType, CompressionError> {
    Ok(match Decoder::new(blob)? {
        Decoder::Plain(_) => MediaType::ImageLayer,
        Decoder::Gzip(_) => MediaType::ImageLayerGzip,
        Decoder::Zstd(_) => MediaType::ImageLayerZstd,
    })
}

/// Peeks at the start of a stream. For any real source, a single read returns enough bytes for the magic number.
fn fill<R: Read>(reader: &mut BufReader<R>) -> io::Result<&[u8]> {
    loop {
        match reader.fill_buf() {
            Ok(_) => break,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(reader.buffer())
}

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(reader) => reader.read(buffer),
            Self::Gzip(reader) => reader.read(buffer),
            Self::Zstd(reader) => reader.read(buffer),
        }
    }
}
