//! Lets a release add fields to values that earlier releases have stored and still need to read.
//!
//! The *base* of a value is its encoding in format 1, and it never changes. Extension fields follow the base, each
//! with its own number, and only if they differ from their defaults. A value that uses no extension field is therefore
//! identical to its format 1 encoding, and every release can read it. See
//! `docs/internals/protocol.md#extensible-values`.

use alloc::vec::Vec;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::WireError;

/// The newest format that this release reads and writes. It is raised once per release (`releases.txt`).
pub const FORMAT: u16 = 19;

/// The format of the previous release, whose rules are the oldest that this release follows.
///
/// Data of every earlier format still opens, but the node then behaves as in this format.
pub const FORMAT_OLDEST: u16 = 18;

/// The format of the first release, and of any value without extension fields.
pub const FORMAT_FIRST: u16 = 1;

/// A value that releases may add fields to.
pub trait Extensible: Serialize + DeserializeOwned + 'static {
    /// The fields added after format 1, in order of number. A field must never be removed or change its meaning.
    const EXTENSIONS: &'static [Field<Self>] = &[];

    /// Returns the lowest format that has all the fields which this value uses.
    fn format(&self) -> u16 {
        ExtensionFields::of(self).needs
    }
}

/// A field that was added after format 1.
///
/// Exclude the field from the base with `#[serde(with = "crate::wire::extension::outside_base", default)]`. Its
/// default must describe the behaviour from before the field existed.
pub struct Field<T> {
    /// Identifies the field within its type.
    pub number: u16,
    /// Encodes the field, or returns `None` if it has its default.
    pub write: fn(&T) -> Option<EncodedField>,
    /// Decodes the field into the value. Returns the format that the field needs if that is newer than [`FORMAT`].
    pub read: fn(&mut T, &[u8]) -> Result<Option<u16>, WireError>,
}

/// The lowest format that can read all of a field, and the field's encoding.
pub type EncodedField = (u16, Vec<u8>);

/// Builds a [`Field`].
///
/// `extension_field!(3, since 16, init)` declares the field `init`, which was added in format 16. The number is
/// encoded, so it must never change, even if no release has that format.
///
/// `extension_field!(1, within task)` declares all extension fields of the nested value `task`.
macro_rules! extension_field {
    ($number:literal, within $($path:tt)+) => {
        $crate::wire::extension::Field {
            number: $number,
            write: |value| {
                let fields = $crate::wire::extension::ExtensionFields::of(&value.$($path)+);
                (!fields.is_empty()).then(|| (fields.needs, $crate::wire::encode(&fields)))
            },
            read: |value, bytes| {
                let fields: $crate::wire::extension::ExtensionFields = $crate::wire::decode(bytes)?;
                fields.fill(&mut value.$($path)+)
            },
        }
    };
    ($number:literal, since $since:literal, $($path:tt)+) => {
        $crate::wire::extension::Field {
            number: $number,
            write: |value| $crate::wire::extension::encode_field($since, &value.$($path)+),
            read: |value, bytes| {
                value.$($path)+ = $crate::wire::decode(bytes)?;
                Ok(None)
            },
        }
    };
}

pub(crate) use extension_field;

/// Encodes a field that was added in format `since`, or returns `None` if it has its default.
pub fn encode_field<F: Serialize + Default + PartialEq>(since: u16, field: &F) -> Option<EncodedField> {
    (*field != F::default()).then(|| (since, super::encode(field)))
}

/// Serde helpers that exclude an extension field from the base.
///
/// Human-readable formats such as JSON have named fields, so they include the field as usual.
pub mod outside_base {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<F: Serialize, S: Serializer>(field: &F, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { field.serialize(serializer) } else { serializer.serialize_unit() }
    }

    pub fn deserialize<'de, F, D>(deserializer: D) -> Result<F, D::Error>
    where
        F: Deserialize<'de> + Default,
        D: Deserializer<'de>,
    {
        if deserializer.is_human_readable() { F::deserialize(deserializer) } else { Ok(F::default()) }
    }
}

/// Serde helpers that keep the extension fields of a value inside another value.
pub(crate) mod nested {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};
    use serde_bytes::ByteBuf;

    use super::Extensible;

    pub(crate) fn serialize<T: Extensible, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        serde_bytes::serialize(&super::encode(value), serializer)
    }

    pub(crate) fn deserialize<'de, T: Extensible, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
        match super::decode(&ByteBuf::deserialize(deserializer)?) {
            Ok((value, None)) => Ok(value),
            Ok((_, Some(_))) => Err(D::Error::custom("the value has a newer format")),
            Err(error) => Err(D::Error::custom(error)),
        }
    }
}

/// The encoded extension fields that follow the base of a value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtensionFields {
    /// The lowest format that has all of these fields.
    pub needs: u16,
    /// The number and encoding of each field, in ascending order of number.
    fields: Vec<(u16, Vec<u8>)>,
}

impl ExtensionFields {
    /// Encodes the extension fields of a value that differ from their defaults.
    pub fn of<T: Extensible>(value: &T) -> Self {
        let mut extensions = Self { needs: FORMAT_FIRST, fields: Vec::new() };
        for field in T::EXTENSIONS {
            if let Some((needs, bytes)) = (field.write)(value) {
                extensions.needs = extensions.needs.max(needs);
                extensions.fields.push((field.number, bytes));
            }
        }
        extensions
    }

    /// Returns the approximate encoded size in bytes.
    pub fn bytes(&self) -> usize {
        self.fields.iter().map(|(_, bytes)| bytes.len() + 8).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.fields.is_empty()
    }

    /// Decodes the fields into a value that was decoded from its base.
    ///
    /// Returns the format that the fields need if that is newer than [`FORMAT`].
    pub fn fill<T: Extensible>(&self, value: &mut T) -> Result<Option<u16>, WireError> {
        if !self.fields.is_sorted_by(|(one, _), (next, _)| one < next) {
            return Err(WireError::Malformed);
        }

        let mut needs = None;
        for (number, bytes) in &self.fields {
            let field_needs = match T::EXTENSIONS.iter().find(|field| field.number == *number) {
                Some(field) => (field.read)(value, bytes)?,
                None => Some(self.needs.max(FORMAT + 1)),
            };
            needs = needs.max(field_needs);
        }
        Ok(needs)
    }
}

/// Encodes a value with its extension fields.
pub fn encode<T: Extensible>(value: &T) -> Vec<u8> {
    encode_fields(value, &ExtensionFields::of(value))
}

/// Like [`encode`], but adds a field that is not a part of the value. The type must declare its number.
pub(crate) fn encode_with<T: Extensible>(value: &T, number: u16, (needs, field): EncodedField) -> Vec<u8> {
    debug_assert!(T::EXTENSIONS.iter().any(|declared| declared.number == number));

    let mut extensions = ExtensionFields::of(value);
    extensions.needs = extensions.needs.max(needs);
    extensions.fields.push((number, field));
    extensions.fields.sort_by_key(|(number, _)| *number);
    encode_fields(value, &extensions)
}

fn encode_fields<T: Extensible>(value: &T, extensions: &ExtensionFields) -> Vec<u8> {
    let mut bytes = super::encode(value);
    if !extensions.is_empty() {
        bytes.extend(super::encode(extensions));
    }
    bytes
}

/// Returns the encoding of one extension field of an encoded value.
pub(crate) fn field_of<T: Extensible>(bytes: &[u8], number: u16) -> Option<Vec<u8>> {
    let (_, used) = super::decode_prefix::<T>(bytes).ok()?;
    let extensions: ExtensionFields = super::decode(&bytes[used..]).ok()?;
    extensions.fields.into_iter().find(|(found, _)| *found == number).map(|(_, field)| field)
}

/// Decodes as much of a value as this release understands.
///
/// Also returns the format that the whole value needs if that is newer than [`FORMAT`].
pub fn decode<T: Extensible>(bytes: &[u8]) -> Result<(T, Option<u16>), WireError> {
    let (mut value, used) = super::decode_prefix::<T>(bytes)?;
    if used == bytes.len() {
        return Ok((value, None));
    }

    let needs = super::decode::<ExtensionFields>(&bytes[used..])?.fill(&mut value)?;
    Ok((value, needs))
}

#[cfg(test)]
mod tests {
    use alloc::string::String;
    use alloc::vec;

    use proptest::prelude::*;

    use super::*;
    use crate::wire;

    /// The type as it was in the first release.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Before {
        name: String,
        size: u32,
    }

    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Today {
        name: String,
        #[serde(with = "outside_base", default)]
        colour: String,
        size: u32,
        #[serde(with = "outside_base", default)]
        depth: u64,
    }

    impl Extensible for Today {
        const EXTENSIONS: &'static [Field<Self>] =
            &[extension_field!(1, since 2, colour), extension_field!(4, since 2, depth)];
    }

    proptest! {
        #[test]
        fn extension_fields_are_backward_compatible(
            (name, colour) in ("[a-z]{0,9}", "[a-z]{0,3}"), size in any::<u32>(), depth in 0_u64..3,
        ) {
            let today = Today { name: name.clone(), colour, size, depth };
            let bytes = encode(&today);
            prop_assert_eq!(decode(&bytes), Ok((today.clone(), None)));

            let before = wire::encode(&Before { name, size });
            let plain = today.colour.is_empty() && today.depth == 0;
            prop_assert_eq!(bytes == before, plain);
            prop_assert!(bytes.starts_with(&before));
            prop_assert_eq!(today.format(), if plain { FORMAT_FIRST } else { 2 });
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode::<Today>(&bytes);
        }
    }

    #[test]
    fn newer_value_is_read_in_part() {
        let base = wire::encode(&Before { name: "web".into(), size: 3 });
        let needs = FORMAT + 3;
        let newer =
            |fields: Vec<(u16, Vec<u8>)>| [base.clone(), wire::encode(&ExtensionFields { needs, fields })].concat();
        let known = Today { name: "web".into(), size: 3, colour: "red".into(), depth: 0 };
        let red = (1, wire::encode(&"red"));
        let unknown = (7, vec![1, 2, 3]);

        assert_eq!(decode(&newer(vec![red.clone(), unknown.clone()])), Ok((known, Some(needs))));
        assert_eq!(decode::<Today>(&newer(vec![unknown, red])), Err(WireError::Malformed), "out of order");
    }
}
