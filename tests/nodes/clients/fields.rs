//! Lists the fields of one of Docker's API models, so that a test covers the fields of a new API version by itself.
//!
//! A derived `Deserialize` tells its deserializer the names and types that it expects. [`Probe`] records them.

use std::cell::RefCell;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer, StrDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor};
use serde_json::{Value, json};

/// A field that contains no other fields.
pub(super) struct Field {
    /// The JSON pointer. A list has one item.
    pub(super) path: String,
    /// A value of the field's type that is not its default, or all values of an enum.
    pub(super) samples: Vec<Value>,
}

/// Returns all fields of a model.
pub(super) fn of<Model: DeserializeOwned>() -> Result<Vec<Field>, Error> {
    let fields = RefCell::default();
    Model::deserialize(Probe { path: String::new(), fields: &fields })?;
    Ok(fields.into_inner())
}

struct Probe<'a> {
    path: String,
    fields: &'a RefCell<Vec<Field>>,
}

impl Probe<'_> {
    fn below(&self, name: &str) -> Self {
        Self { path: format!("{}/{name}", self.path), fields: self.fields }
    }

    fn record(self, samples: Vec<Value>) {
        self.fields.borrow_mut().push(Field { path: self.path, samples });
    }
}

impl IntoDeserializer<'_, Error> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

type Names = &'static [&'static str];

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    /// Handles the numbers. A model rejects the number if it expects a type that has no method here.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.record(vec![json!(7)]);
        visitor.visit_u8(0)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.record(vec![json!(true)]);
        visitor.visit_bool(false)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.record(vec![json!("sample")]);
        visitor.visit_str("")
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.record(vec![json!({ "example.org/key": "value" })]);
        visitor.visit_map(MapDeserializer::new(std::iter::empty::<((), ())>()))
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, variants: Names, visitor: V) -> Result<V::Value, Error> {
        self.record(variants.iter().filter(|name| !name.is_empty()).map(|name| json!(name)).collect());
        visitor.visit_enum(StrDeserializer::new(variants.first().ok_or_else(|| Error::custom("empty enum"))?))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(std::iter::once(self.below("0"))))
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, names: Names, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(MapDeserializer::new(names.iter().map(|name| (*name, self.below(name)))))
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct identifier ignored_any
    }
}
