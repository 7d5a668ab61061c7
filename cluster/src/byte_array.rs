//! Encodes byte arrays of any size without a length, for use with `#[serde(with = "…")]`.
//!
//! Ids, signatures and hashes make up much of every message. Serde itself supports only arrays of up to 32 elements,
//! and makes a function call for each element. `serde_bytes`, which encodes our byte vectors, would add a length.

use core::fmt;

use serde::de::{Error, SeqAccess, Visitor};
use serde::ser::SerializeTuple;
use serde::{Deserializer, Serializer};

pub(crate) fn serialize<S: Serializer, const N: usize>(bytes: &[u8; N], serializer: S) -> Result<S::Ok, S::Error> {
    let mut tuple = serializer.serialize_tuple(N)?;
    for byte in bytes {
        tuple.serialize_element(byte)?;
    }
    tuple.end()
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>, const N: usize>(deserializer: D) -> Result<[u8; N], D::Error> {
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

#[cfg(test)]
mod tests {
    use alloc::vec;
    use alloc::vec::Vec;

    use proptest::prelude::*;
    use serde::{Deserialize, Serialize};

    use crate::wire;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Whole(#[serde(with = "serde_bytes")] Vec<u8>, #[serde(with = "serde_bytes")] Option<Vec<u8>>);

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
    struct Array(#[serde(with = "super")] [u8; 32]);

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
