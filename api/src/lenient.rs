//! JSON as Docker's engine reads it: names of fields and of choices in any case, `null` for what was not set.
//!
//! Input: a JSON value and the type that it is to be. Output: that type, or the place that does not fit it. Keys of
//! maps, such as labels, are users' text and stay as they are: only the type knows which keys are fields.
//!
//! Docker's models are large, and are compiled once for each way of reading them: all specs are read this way.

use std::fmt::{Arguments, Display};

use serde::de::value::StrDeserializer;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, Error, Expected, MapAccess, SeqAccess, Unexpected, Visitor,
};
use serde_json::{Map, Value};

/// Reads a model of Docker's.
///
/// # Errors
/// What is not as the model has it, and where.
pub fn read_model<T: DeserializeOwned>(value: Value) -> Result<T, DecodeError> {
    T::deserialize(Lenient(value))
}

/// What is not as a model has it.
#[derive(Debug, thiserror::Error)]
#[error("{}{}{what}", .place.strip_prefix('.').unwrap_or(.place), if .place.is_empty() { "" } else { ": " })]
pub struct DecodeError {
    place: Box<str>,
    what: Box<str>,
}

impl DecodeError {
    fn within(self, step: Arguments<'_>) -> Self {
        Self { place: format!("{step}{}", self.place).into(), ..self }
    }
}

impl Error for DecodeError {
    fn custom<T: Display>(what: T) -> Self {
        Self { place: Box::default(), what: what.to_string().into() }
    }
}

struct Lenient(Value);

struct Items(std::iter::Enumerate<std::vec::IntoIter<Value>>);

/// Those that are left, and the one whose key has been read.
struct Entries(serde_json::map::IntoIter, (String, Value));

type Names = &'static [&'static str];

/// Returns the one of these names that `given` stands for.
fn among(names: Names, given: &str) -> Option<&'static str> {
    let alike = names.iter().filter(|name| name.eq_ignore_ascii_case(given));
    alike.max_by_key(|name| **name == given).copied()
}

fn unexpected(value: &Value, expected: &dyn Expected) -> DecodeError {
    let found = match value {
        Value::Null => Unexpected::Unit,
        Value::Bool(value) => Unexpected::Bool(*value),
        Value::Number(_) => Unexpected::Other("number"),
        Value::String(text) => Unexpected::Str(text),
        Value::Array(_) => Unexpected::Seq,
        Value::Object(_) => Unexpected::Map,
    };
    DecodeError::invalid_type(found, expected)
}

/// Returns the fields that are set and known, by their own names.
fn fields(names: Names, given: Value, expected: &dyn Expected) -> Result<Entries, DecodeError> {
    let Value::Object(given) = given else { return Err(unexpected(&given, expected)) };
    let set = given.into_iter().filter(|(_, value)| !value.is_null());
    let known: Map<_, _> = set.filter_map(|(key, value)| Some((among(names, &key)?.to_owned(), value))).collect();
    Ok(Entries(known.into_iter(), Default::default()))
}

impl<'de> Deserializer<'de> for Lenient {
    type Error = DecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.0 {
            Value::Array(items) => visitor.visit_seq(Items(items.into_iter().enumerate())),
            Value::Object(map) => visitor.visit_map(Entries(map.into_iter(), Default::default())),
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(value),
            Value::Number(number) => number.deserialize_any(visitor).map_err(DecodeError::custom),
            Value::String(text) => visitor.visit_string(text),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, names: Names, visitor: V) -> Result<V::Value, DecodeError> {
        let fields = fields(names, self.0, &visitor)?;
        visitor.visit_map(fields)
    }

    /// The choices of the models are words.
    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, all: Names, visitor: V) -> Result<V::Value, DecodeError> {
        let Value::String(given) = &self.0 else { return Err(unexpected(&self.0, &visitor)) };
        visitor.visit_enum(StrDeserializer::new(among(all, given).unwrap_or(given)))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        if self.0.is_null() { visitor.visit_str("") } else { self.deserialize_any(visitor) }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct seq tuple
        tuple_struct map identifier ignored_any
    }
}

impl<'de> SeqAccess<'de> for Items {
    type Error = DecodeError;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, DecodeError> {
        let Some((index, item)) = self.0.next() else { return Ok(None) };
        seed.deserialize(Lenient(item)).map(Some).map_err(|misfit| misfit.within(format_args!("[{index}]")))
    }
}

impl<'de> MapAccess<'de> for Entries {
    type Error = DecodeError;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, DecodeError> {
        let Some(entry) = self.0.next() else { return Ok(None) };
        self.1 = entry;
        seed.deserialize(StrDeserializer::new(&self.1.0)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, DecodeError> {
        let (key, value) = &mut self.1;
        seed.deserialize(Lenient(value.take())).map_err(|misfit| misfit.within(format_args!(".{key}")))
    }
}
