//! Embeds binary values in the JSON of a manifest, as base64.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::wire::extension::{self, Extensible};

/// A value in the encoding of intent, which every later release can read.
pub(super) struct Encoded<T>(pub(super) T);

/// Secret bytes. restic encrypts the whole manifest.
pub(super) struct Secret(pub(super) Plain);

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0.0))
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        bytes(deserializer).map(Plain).map(Self)
    }
}

impl<T: Extensible> Serialize for Encoded<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(extension::encode(&self.0)))
    }
}

impl<'de, T: Extensible> Deserialize<'de> for Encoded<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match extension::decode(&bytes(deserializer)?).map_err(D::Error::custom)? {
            (value, None) => Ok(Self(value)),
            (_, Some(format)) => Err(D::Error::custom(format!("it needs format {format}: install a newer release"))),
        }
    }
}

fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    BASE64_STANDARD.decode(String::deserialize(deserializer)?).map_err(D::Error::custom)
}
