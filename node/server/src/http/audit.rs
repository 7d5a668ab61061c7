//! Extensions of requests and responses through which handlers add details to the audit log.

use std::sync::Arc;

use axum::http::StatusCode;
use parking_lot::Mutex;
use serde_json::Value;

/// Receives the name of the object that a request creates, or the program that it runs. The handler reads the body,
/// and no other part of the body is recorded.
#[derive(Clone, Debug, Default)]
pub(crate) struct NamedObject(Arc<Mutex<Option<String>>>);

impl NamedObject {
    pub(crate) fn read_from(&self, body: &Value) {
        let field = |name: &str| body.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        let name = field("name").and_then(|(_, name)| name.as_str());
        let program = || field("cmd")?.1.get(0)?.as_str()?.split_whitespace().next();
        *self.0.lock() = name.or_else(program).filter(|text| !text.is_empty()).map(str::to_owned);
    }

    pub(crate) fn take(&self) -> Option<String> {
        self.0.lock().take()
    }
}

/// An extension of a response that lists the changes to an object that has no history, such as `role=worker`.
#[derive(Clone, Debug)]
pub(crate) struct Changes(pub(crate) Vec<&'static str>);

/// An extension of a response that names the created object, if the request did not have to name it.
#[derive(Clone, Debug)]
pub(crate) struct Created(pub(crate) String);

/// An extension of a response whose own status does not say how the work has ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordedStatus(pub(crate) StatusCode);
