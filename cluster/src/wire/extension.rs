//! Values that grow: how a release adds fields to what earlier ones wrote, stored, and still read.
//!
//! The base of a value is what format 1 encodes, field by field; it never changes. Fields that came later stand behind
//! it, each under its number, and only where they say something: a value that uses none of them is one of format 1,
//! byte for byte, and every release reads it. See `docs/protocol.md#values-that-grow`.

use alloc::vec::Vec;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::WireError;

/// The newest format that this code reads and writes. The release that adds a field, a kind or a rule raises it.
pub const FORMAT: u16 = 6;

/// The format of the first release: that of a value without later fields.
pub const FORMAT_FIRST: u16 = 1;

/// A value that releases may add fields to.
pub trait Extensible: Serialize + DeserializeOwned + 'static {
    /// The fields that came after format 1, in order of number. None ever goes, or comes to mean something else.
    const LATER: &'static [Field<Self>] = &[];

    /// Returns the least format that has all fields which this value uses.
    fn format(&self) -> u16 {
        Later::of(self).needs
    }
}

/// A field that came after format 1. The base leaves it out (`#[serde(with = "crate::wire::extension::apart", default)]`);
/// its default stands for what was so before there was the field.
pub struct Field<T> {
    /// Names it within its type.
    pub number: u16,
    /// Returns what it says; nothing if it has its default.
    pub write: fn(&T) -> Option<EncodedField>,
    /// Takes in what it says. Returns the format that it takes to understand all of it, if that is newer than this
    /// code's.
    pub read: fn(&mut T, &[u8]) -> Result<Option<u16>, WireError>,
}

/// What a field says: the least format that has all of it, and its encoding.
pub type EncodedField = (u16, Vec<u8>);

/// Returns the [`Field`] of a Rust field, `later!(3, since 2, init)`, or of all later fields of one that grows itself,
/// `later!(1, within task)`.
macro_rules! extension_field {
    ($number:literal, within $($path:tt)+) => {
        $crate::wire::extension::Field {
            number: $number,
            write: |value| {
                let later = $crate::wire::extension::Later::of(&value.$($path)+);
                (!later.is_empty()).then(|| (later.needs, $crate::wire::encode(&later)))
            },
            read: |value, bytes| $crate::wire::decode::<$crate::wire::extension::Later>(bytes)?.fill(&mut value.$($path)+),
        }
    };
    ($number:literal, since $since:literal, $($path:tt)+) => {
        $crate::wire::extension::Field {
            number: $number,
            write: |value| $crate::wire::extension::said($since, &value.$($path)+),
            read: |value, bytes| {
                value.$($path)+ = $crate::wire::decode(bytes)?;
                Ok(None)
            },
        }
    };
}

pub(crate) use extension_field;

/// Returns what a field says, encoded, with the format that brought it; nothing if it has its default.
pub fn said<F: Serialize + Default + PartialEq>(since: u16, field: &F) -> Option<EncodedField> {
    (*field != F::default()).then(|| (since, super::encode(field)))
}

/// Leaves a later field out of the base. In texts, such as JSON, fields have names and it stands among the others.
pub mod apart {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    /// Encodes the field in a text, and nothing in a base.
    pub fn serialize<F: Serialize, S: Serializer>(field: &F, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { field.serialize(serializer) } else { serializer.serialize_unit() }
    }

    /// Decodes the field from a text; from a base, which does not have it, its default.
    pub fn deserialize<'de, F, D>(deserializer: D) -> Result<F, D::Error>
    where
        F: Deserialize<'de> + Default,
        D: Deserializer<'de>,
    {
        if deserializer.is_human_readable() { F::deserialize(deserializer) } else { Ok(F::default()) }
    }
}

/// What stands behind the base of a value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Later {
    /// The least format that has all of these fields.
    pub needs: u16,
    /// What each says, by number, ascending.
    fields: Vec<(u16, Vec<u8>)>,
}

impl Later {
    /// Returns the later fields of a value that say something.
    pub fn of<T: Extensible>(value: &T) -> Self {
        let written = T::LATER.iter().filter_map(|field| Some((field.number, (field.write)(value)?)));
        let mut later = Self { needs: FORMAT_FIRST, fields: Vec::new() };
        for (number, (needs, said)) in written {
            later.needs = later.needs.max(needs);
            later.fields.push((number, said));
        }
        later
    }

    /// Returns the bytes that they take, about.
    pub fn bytes(&self) -> usize {
        self.fields.iter().map(|(_, said)| said.len() + 8).sum()
    }

    /// Returns `true` if none says anything.
    pub fn is_empty(&self) -> bool {
        self.fields.is_empty()
    }

    /// Puts them into a value that was made of its base. Returns the format that it takes to understand all of them,
    /// if that is newer than this code's.
    pub fn fill<T: Extensible>(&self, value: &mut T) -> Result<Option<u16>, WireError> {
        if !self.fields.is_sorted_by(|(one, _), (next, _)| one < next) {
            return Err(WireError::Malformed);
        }
        let mut needs = None;
        for (number, said) in &self.fields {
            needs = needs.max(match T::LATER.iter().find(|field| field.number == *number) {
                Some(field) => (field.read)(value, said)?,
                None => Some(self.needs.max(FORMAT + 1)),
            });
        }
        Ok(needs)
    }
}

/// Returns the encoded value.
pub fn encode<T: Extensible>(value: &T) -> Vec<u8> {
    let (mut bytes, later) = (super::encode(value), Later::of(value));
    if !later.is_empty() {
        bytes.extend(super::encode(&later));
    }
    bytes
}

/// Decodes a value: as much of it as this code understands, and the format that it takes to understand all, if that is
/// newer.
pub fn decode<T: Extensible>(bytes: &[u8]) -> Result<(T, Option<u16>), WireError> {
    let (mut value, used) = super::decode_prefix::<T>(bytes)?;
    if used == bytes.len() {
        return Ok((value, None));
    }
    let needs = super::decode::<Later>(&bytes[used..])?.fill(&mut value)?;
    Ok((value, needs))
}

#[cfg(test)]
mod tests {
    use alloc::string::String;
    use alloc::vec;

    use proptest::prelude::*;

    use super::*;
    use crate::wire;

    /// As the first release had it.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Before {
        name: String,
        size: u32,
    }

    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Today {
        name: String,
        #[serde(with = "apart", default)]
        colour: String,
        size: u32,
        #[serde(with = "apart", default)]
        depth: u64,
    }

    impl Extensible for Today {
        const LATER: &'static [Field<Self>] =
            &[extension_field!(1, since 2, colour), extension_field!(4, since 2, depth)];
    }

    proptest! {
        #[test]
        fn a_value_comes_back_and_without_later_fields_it_is_what_the_first_release_wrote(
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
        fn bytes_of_strangers_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode::<Today>(&bytes);
        }
    }

    #[test]
    fn of_a_newer_value_the_known_part_is_read_and_the_format_told_that_it_takes() {
        let base = wire::encode(&Before { name: "web".into(), size: 3 });
        let newer = |fields: Vec<(u16, Vec<u8>)>| [base.clone(), wire::encode(&Later { needs: 9, fields })].concat();
        let known = Today { name: "web".into(), size: 3, colour: "red".into(), depth: 0 };
        let (red, strange) = ((1, wire::encode(&"red")), (7, vec![1, 2, 3]));
        assert_eq!(decode(&newer(vec![red.clone(), strange.clone()])), Ok((known, Some(9))));
        assert_eq!(decode::<Today>(&newer(vec![strange, red])), Err(WireError::Malformed), "out of order");
    }
}
