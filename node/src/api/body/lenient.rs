//! JSON as Docker's engine reads it: names of fields and of choices in any case, `null` for what was not set.
//!
//! Input: a JSON value and the type that it is to be. Keys of maps, such as labels, are users' text and stay as they
//! are: only the type knows which keys are fields.

use std::collections::BTreeMap;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{Deserializer, Error as _, IntoDeserializer, Unexpected, Visitor};
use serde_json::{Error, Value};

/// A value that is read leniently.
pub(super) struct Lenient(pub(super) Value);

type Names = &'static [&'static str];

/// Returns the one of these names that `given` stands for.
fn among(names: Names, given: &str) -> Option<&'static str> {
    let alike = names.iter().filter(|name| name.eq_ignore_ascii_case(given));
    alike.max_by_key(|name| **name == given).copied()
}

fn unexpected(value: &Value) -> Unexpected<'_> {
    match value {
        Value::Null => Unexpected::Unit,
        Value::Bool(value) => Unexpected::Bool(*value),
        Value::Number(_) => Unexpected::Other("number"),
        Value::String(text) => Unexpected::Str(text),
        Value::Array(_) => Unexpected::Seq,
        Value::Object(_) => Unexpected::Map,
    }
}

impl<'de> Deserializer<'de> for Lenient {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(items) => SeqDeserializer::new(items.into_iter().map(Self)).deserialize_any(visitor),
            Value::Object(map) => {
                MapDeserializer::new(map.into_iter().map(|(key, value)| (key, Self(value)))).deserialize_any(visitor)
            }
            // One by one: handed to `Value`, every type would be compiled a second time.
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(value),
            Value::Number(number) => number.deserialize_any(visitor),
            Value::String(text) => visitor.visit_string(text),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: Names, visitor: V) -> Result<V::Value, Error> {
        let Value::Object(given) = self.0 else { return Err(Error::invalid_type(unexpected(&self.0), &visitor)) };
        let set = given.into_iter().filter(|(_, value)| !value.is_null());
        let known: BTreeMap<_, _> = set.filter_map(|(key, value)| Some((among(fields, &key)?, Self(value)))).collect();
        MapDeserializer::new(known.into_iter()).deserialize_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, name: &'static str, all: Names, visitor: V) -> Result<V::Value, Error> {
        let chosen = self.0.as_str().and_then(|given| among(all, given));
        chosen.map_or(self.0, Value::from).deserialize_enum(name, all, visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_str("") } else { self.deserialize_any(visitor) }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct seq tuple
        tuple_struct map identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for Lenient {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
