//! A compact encoding of image digests, for use with `#[serde(with = "…")]`.
//!
//! `sha256:` followed by 64 lower-case hexadecimal digits is encoded as 32 bytes. Any other text is encoded unchanged.

use alloc::format;
use alloc::string::String;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Serialize, Deserialize)]
enum PackedDigest {
    Absent,
    Sha256([u8; 32]),
    Other(String),
}

pub(super) fn serialize<S: Serializer>(digest: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
    let packed = match digest {
        None => PackedDigest::Absent,
        Some(text) => sha256(text).map_or_else(|| PackedDigest::Other(text.clone()), PackedDigest::Sha256),
    };
    packed.serialize(serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(match PackedDigest::deserialize(deserializer)? {
        PackedDigest::Absent => None,
        PackedDigest::Other(text) => Some(text),
        PackedDigest::Sha256(bytes) => Some(format!("{PREFIX}{}", HEXLOWER.encode_display(&bytes))),
    })
}

const PREFIX: &str = "sha256:";

fn sha256(text: &str) -> Option<[u8; 32]> {
    let digits = text.strip_prefix(PREFIX)?.as_bytes();
    HEXLOWER.decode(digits).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::intent::model::service::ImageRef;
    use crate::wire;

    #[test]
    fn digests_round_trip_and_sha256_is_compact() {
        let digits = "0123456789abcdef".repeat(4);
        let other = [&digits[1..], &digits.to_uppercase(), "é", "", &format!("{digits}00")]
            .map(|digits| format!("sha256:{digits}"));
        for digest in other.into_iter().chain(["sha512:ab".into()]).map(Some).chain([None]) {
            let image = ImageRef { reference: "web".into(), digest };
            assert_eq!(wire::decode(&wire::encode(&image)), Ok(image));
        }

        let image = ImageRef { reference: String::new(), digest: Some(format!("sha256:{digits}")) };
        let encoded = wire::encode(&image);
        assert_eq!(encoded.len(), 1 + 1 + 32);
        assert_eq!(wire::decode(&encoded), Ok(image));
    }
}
