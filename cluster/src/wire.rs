//! Encodes and decodes all messages and records, using bincode 2 with a size limit.
//!
//! Each message and record is wrapped in an envelope with a version and a kind. An unknown kind is not an error at
//! this level, and the caller decides what to do with it. See `docs/internals/protocol.md#wire`.

pub mod extension;

use alloc::vec::Vec;

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use bincode::enc::write::Writer;
use bincode::error::EncodeError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use smallvec::SmallVec;

use crate::limits::{MESSAGE_BYTES_MAX, RECORD_BYTES_MAX};
use crate::mutation::{self, Mutation};

/// The wire version that this release writes.
pub const WIRE_VERSION: u16 = 1;
/// The oldest wire version that this release reads.
pub const WIRE_VERSION_OLDEST: u16 = 1;
/// The maximum overhead of an envelope, in bytes.
pub const ENVELOPE_BYTES_MAX: usize = 16;

/// The size of the stack buffer for encoding. Most messages and records fit in it.
const INLINE_BYTES: usize = 512;

const CONFIG: Configuration<LittleEndian, Varint, Limit<RECORD_BYTES_MAX>> =
    bincode::config::standard().with_limit::<RECORD_BYTES_MAX>();

/// An opened envelope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope<'a> {
    /// The sender's wire version.
    pub version: u16,
    /// The kind of the body. Messages and records have separate kind numbers.
    pub kind: u16,
    /// The encoded body.
    pub body: &'a [u8],
}

/// A decoding error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    #[error("message is too long")]
    Length,
    #[error("message is malformed")]
    Malformed,
    #[error("message has trailing bytes")]
    Trailing,
    #[error("message has a wire version that is no longer supported")]
    Version,
}

impl WireError {
    /// Returns the error message as a static string, for events.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Length => "message is too long",
            Self::Malformed => "message is malformed",
            Self::Trailing => "message has trailing bytes",
            Self::Version => "message has a wire version that is no longer supported",
        }
    }
}

pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    Encoded::of(value).0.into_vec()
}

/// A buffer for encoding a value of unknown length. Most values fit on the stack and then need one exact allocation.
struct Encoded(SmallVec<u8, INLINE_BYTES>);

impl Encoded {
    fn of<T: Serialize>(value: &T) -> Self {
        let mut bytes = Self(SmallVec::new());
        bincode::serde::encode_into_writer(value, &mut bytes, CONFIG).expect("encoding our own types cannot fail");
        bytes
    }
}

struct Bytes<'a>(&'a mut Vec<u8>);

impl Writer for Bytes<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

impl Writer for &mut Encoded {
    /// Single bytes have a fast path, because serde writes ids byte by byte.
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        match bytes {
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice_copy(bytes),
        }
        Ok(())
    }
}

/// Decodes a value. Trailing bytes are an error.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    match decode_prefix(bytes)? {
        (value, used) if used == bytes.len() => Ok(value),
        _ => Err(WireError::Trailing),
    }
}

/// Encodes a value in an envelope of this kind.
pub fn encode_envelope<T: Serialize>(kind: u16, value: &T) -> Vec<u8> {
    let body = Encoded::of(value);
    let mut bytes = Vec::with_capacity(ENVELOPE_BYTES_MAX + body.0.len());
    let envelope = (WIRE_VERSION, kind, serde_bytes::Bytes::new(&body.0));
    bincode::serde::encode_into_writer(envelope, Bytes(&mut bytes), CONFIG)
        .expect("encoding our own types cannot fail");
    bytes
}

/// Opens an envelope of at most `bytes_max` bytes.
pub fn open_envelope(bytes: &[u8], bytes_max: usize) -> Result<Envelope<'_>, WireError> {
    if bytes.len() > bytes_max {
        return Err(WireError::Length);
    }

    let decoded = bincode::serde::borrow_decode_from_slice(bytes, CONFIG).map_err(|_| WireError::Malformed)?;
    let ((version, kind, body), used): ((u16, u16, &[u8]), usize) = decoded;
    if used != bytes.len() {
        return Err(WireError::Trailing);
    }
    if version < WIRE_VERSION_OLDEST {
        return Err(WireError::Version);
    }
    Ok(Envelope { version, kind, body })
}

impl Envelope<'_> {
    /// Decodes the body. Trailing bytes are an error unless the sender is newer and may have added fields.
    pub fn read<T: DeserializeOwned>(&self) -> Result<T, WireError> {
        let may_have_more = self.version > WIRE_VERSION && !mutation::on(Mutation::NewerRefused);
        if may_have_more { Ok(decode_prefix(self.body)?.0) } else { decode(self.body) }
    }
}

pub(crate) fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), WireError> {
    bincode::serde::decode_from_slice(bytes, CONFIG).map_err(|_| WireError::Malformed)
}

const _: () = assert!(MESSAGE_BYTES_MAX <= RECORD_BYTES_MAX, "the record limit must also cover messages");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_envelope_may_have_more_fields() {
        let newer = encode(&(WIRE_VERSION + 1, 7_u16, encode(&(5_u8, 6_u8))));
        assert_eq!(open_envelope(&newer, 100).and_then(|envelope| envelope.read::<u8>()), Ok(5));

        let same = encode(&(WIRE_VERSION, 7_u16, encode(&(5_u8, 6_u8))));
        assert_eq!(open_envelope(&same, 100).and_then(|envelope| envelope.read::<u8>()), Err(WireError::Trailing));
    }

    #[test]
    fn false_length_is_rejected() {
        let mut bytes = encode(&(WIRE_VERSION, 7_u16));
        bytes.extend([253, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f]);

        assert_eq!(open_envelope(&bytes, 100), Err(WireError::Malformed));
        assert_eq!(open_envelope(&bytes, 5), Err(WireError::Length));
        assert_eq!(open_envelope(&encode(&(0_u16, 1_u16, [0_u8; 0])), 100), Err(WireError::Malformed));
    }
}
