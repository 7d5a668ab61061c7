//! Deserializes JSON with the same tolerance as Docker Engine.
//!
//! Field names and enum values match in any case, and `null` means that a field is not set. Map keys, such as label
//! names, are user data and keep their case. Only the target type knows which keys are field names, so this is a
//! [`Deserializer`] instead of a pass over the JSON.

use serde::de::value::{Error, MapDeserializer, SeqDeserializer, StrDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, Expected, IntoDeserializer, Unexpected, Visitor};
use serde_json::{Map, Value};

/// Deserializes one of Docker's API models from a JSON value.
///
/// # Errors
/// Returns the path and the reason if a value does not match the model.
pub fn read_model<T: DeserializeOwned>(value: Value) -> Result<T, DecodeError> {
    serde_path_to_error::deserialize(Lenient(value)).map_err(|error| {
        let is_at_root = error.path().iter().next().is_none();
        DecodeError(if is_at_root { error.inner().to_string() } else { error.to_string() })
    })
}

/// A JSON value does not match the model. The message starts with the value's path, such as `Ports[1].Protocol`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct DecodeError(String);

struct Lenient(Value);

type Names = &'static [&'static str];

/// Finds `given` in `names`, ignoring case. An exact match has priority.
fn canonical_name(names: Names, given: &str) -> Option<&'static str> {
    let matching = names.iter().filter(|name| name.eq_ignore_ascii_case(given));
    matching.max_by_key(|name| **name == given).copied()
}

fn invalid_type(value: &Value, expected: &dyn Expected) -> Error {
    let found = match value {
        Value::Null => Unexpected::Unit,
        Value::Bool(value) => Unexpected::Bool(*value),
        Value::Number(_) => Unexpected::Other("number"),
        Value::String(text) => Unexpected::Str(text),
        Value::Array(_) => Unexpected::Seq,
        Value::Object(_) => Unexpected::Map,
    };

    Error::invalid_type(found, expected)
}

fn visit_object<'de, V: Visitor<'de>>(object: Map<String, Value>, visitor: V) -> Result<V::Value, Error> {
    let entries = object.into_iter().map(|(key, value)| (key, Lenient(value)));
    visitor.visit_map(MapDeserializer::new(entries))
}

impl IntoDeserializer<'_, Error> for Lenient {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Lenient {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::new(items.into_iter().map(Lenient))),
            Value::Object(object) => visit_object(object, visitor),
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(value),
            Value::Number(number) => number.deserialize_any(visitor).map_err(Error::custom),
            Value::String(text) => visitor.visit_string(text),
        }
    }

    /// Drops null and unknown fields, and gives the other fields their canonical names.
    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, names: Names, visitor: V) -> Result<V::Value, Error> {
        let Value::Object(given) = self.0 else { return Err(invalid_type(&self.0, &visitor)) };

        let mut fields = Map::new();
        for (key, value) in given {
            if !value.is_null()
                && let Some(name) = canonical_name(names, &key)
            {
                fields.insert(name.to_owned(), value);
            }
        }

        visit_object(fields, visitor)
    }

    /// Accepts only strings, because the enums in Docker's models have only unit variants.
    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, variants: Names, visitor: V) -> Result<V::Value, Error> {
        let Value::String(given) = &self.0 else { return Err(invalid_type(&self.0, &visitor)) };
        visitor.visit_enum(StrDeserializer::new(canonical_name(variants, given).unwrap_or(given)))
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Spec {
        labels: BTreeMap<String, String>,
        ports: Option<Vec<Port>>,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Port {
        protocol: Protocol,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum Protocol {
        Tcp,
    }

    #[test]
    fn ignores_case_except_in_map_keys() {
        let given = json!({ "LABELS": { "Tier": null }, "ports": [{ "protocol": "TCP" }], "Unknown": 1 });
        let spec: Spec = read_model(given).unwrap();

        assert_eq!(spec.labels, BTreeMap::from([("Tier".to_owned(), String::new())]));
        assert_eq!(spec.ports, Some(vec![Port { protocol: Protocol::Tcp }]));
    }

    #[test]
    fn errors_start_with_the_path() {
        for (given, start) in [
            (json!([]), "invalid type: sequence"),
            (json!({ "labels": { "Tier": 1 } }), "Labels.Tier: invalid type"),
            (json!({ "ports": [{}] }), "Ports[0]: missing field `Protocol`"),
            (json!({ "ports": [{ "protocol": "tcp" }, { "protocol": "ftp" }] }), "Ports[1].Protocol: unknown variant"),
        ] {
            let error = read_model::<Spec>(given).unwrap_err().to_string();
            assert!(error.starts_with(start), "{error}");
        }
    }
}
