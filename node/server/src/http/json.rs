//! Shared parts of JSON bodies.
//!
//! Responses use bollard's models where possible. Those models omit empty fields and describe a later API version, so
//! a response that needs a `null` or an older field has its own type next to its handler.

use axum::Json;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::Value;

use super::error::ApiError;

/// A JSON response with sorted keys. bollard's models keep labels in hash maps, so the output of `docker inspect`
/// would otherwise differ from one call to the next.
pub(crate) struct SortedJson<T>(pub(crate) T);

impl<T: Serialize> IntoResponse for SortedJson<T> {
    fn into_response(self) -> Response {
        serde_json::to_value(self.0).map(Json).map_err(|error| ApiError::internal(&error)).into_response()
    }
}

/// The ID of a new object. bollard's model of this response writes the field name in lower case.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct IdResponse {
    pub(crate) id: String,
}

/// Returns `true` for the numbers, strings and collections that Docker treats as not set.
pub(crate) fn is_zero_or_empty(value: &Value) -> bool {
    match value {
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Null | Value::Bool(_) => false,
    }
}
