//! Serde helpers that encode a byte vector in one step instead of byte by byte.
//!
//! Use them with `#[serde(with = "…")]`. The encoding is the same as serde's default, a length followed by the bytes,
//! but it is faster.

use alloc::vec::Vec;
use core::fmt;

use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    deserializer.deserialize_byte_buf(Bytes)
}

/// Helpers for `Option<Vec<u8>>`.
pub mod optional {
    use super::{Deserialize, Deserializer, Owned, Serialize, Serializer, Slice, Vec};

    pub fn serialize<S: Serializer>(bytes: &Option<Vec<u8>>, serializer: S) -> Result<S::Ok, S::Error> {
        bytes.as_deref().map(Slice).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<u8>>, D::Error> {
        Ok(Option::<Owned>::deserialize(deserializer)?.map(|Owned(bytes)| bytes))
    }
}

/// Helpers for byte arrays of any length, which are encoded without a length.
///
/// Ids, signatures and hashes make up much of every message. Serde itself supports only arrays of up to 32 elements,
/// and makes a function call for each element.
pub mod array {
    use core::fmt;

    use serde::de::{Error, SeqAccess, Visitor};
    use serde::ser::SerializeTuple;
    use serde::{Deserializer, Serializer};

    pub fn serialize<S: Serializer, const N: usize>(bytes: &[u8; N], serializer: S) -> Result<S::Ok, S::Error> {
        let mut tuple = serializer.serialize_tuple(N)?;
        for byte in bytes {
            tuple.serialize_element(byte)?;
        }
        tuple.end()
    }

    pub fn deserialize<'de, D: Deserializer<'de>, const N: usize>(deserializer: D) -> Result<[u8; N], D::Error> {
        deserializer.deserialize_tuple(N, Bytes)
    }

    struct Bytes<const N: usize>;

    impl<'de, const N: usize> Visitor<'de> for Bytes<N> {
        type Value = [u8; N];

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "{N} bytes")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut numbers: A) -> Result<[u8; N], A::Error> {
            let mut bytes = [0; N];
            for (index, byte) in bytes.iter_mut().enumerate() {
                *byte = numbers.next_element()?.ok_or_else(|| Error::invalid_length(index, &self))?;
            }
            Ok(bytes)
        }
    }
}

/// A byte slice that is serialised in one step.
#[derive(Clone, Copy, Debug)]
pub struct Slice<'a>(pub &'a [u8]);

struct Owned(Vec<u8>);
struct Bytes;

impl Serialize for Slice<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serialize(self.0, serializer)
    }
}

impl<'de> Deserialize<'de> for Owned {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserialize(deserializer).map(Self)
    }
}

impl Visitor<'_> for Bytes {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes")
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
        Ok(bytes.to_vec())
    }

    fn visit_byte_buf<E: Error>(self, bytes: Vec<u8>) -> Result<Vec<u8>, E> {
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use proptest::prelude::*;

    use super::*;
    use crate::wire;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Whole(#[serde(with = "super")] Vec<u8>, #[serde(with = "super::optional")] Option<Vec<u8>>);

    #[test]
    fn vector_encoding_matches_serde() {
        for (one, other) in [(vec![], None), (vec![7], Some(vec![])), (vec![9; 300], Some(vec![251; 70_000]))] {
            let plain = wire::encode(&(one.clone(), other.clone()));
            assert_eq!(wire::encode(&Whole(one.clone(), other.clone())), plain);
            assert_eq!(wire::decode(&plain), Ok(Whole(one.clone(), other)));
            assert!(wire::decode::<Whole>(&plain[..plain.len() - 1]).is_err());
        }
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Array(#[serde(with = "super::array")] [u8; 32]);

    proptest! {
        #[test]
        fn array_encoding_matches_serde(bytes in any::<[u8; 32]>()) {
            let plain = wire::encode(&bytes);
            prop_assert_eq!(&wire::encode(&Array(bytes)), &plain);
            prop_assert_eq!(wire::decode(&plain), Ok(Array(bytes)));
            prop_assert!(wire::decode::<Array>(&plain[..31]).is_err());
        }
    }
}
