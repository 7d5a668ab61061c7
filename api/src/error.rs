//! The body of an error response, with a code for the errors that clients handle.

use serde::{Deserialize, Serialize};

/// Docker's error response with an additional field, which Docker's clients ignore.
#[derive(Debug, Serialize, Deserialize)]
pub struct ErrorBody {
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<ErrorCode>,
}

/// Identifies an error for which the HTTP status is not specific enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorCode {
    /// The node does not have this endpoint.
    NoSuchEndpoint,
    /// The object has changed since the version that the update names.
    OutOfSequence,
    /// A service still uses the network, secret or config.
    InUse,
    /// An update would change more than the labels of a secret or config.
    Immutable,
    /// The backup storage is available, but has no repository for this volume.
    NoRepository,
    /// A code of a later release.
    #[serde(other)]
    Unknown,
}

impl ErrorBody {
    /// Returns the code. Releases before 0.3.0 send no codes, so their messages are recognized instead.
    pub fn effective_code(&self) -> Option<ErrorCode> {
        if self.code.is_some() {
            self.code
        } else if self.message == "page not found" {
            Some(ErrorCode::NoSuchEndpoint)
        } else if self.message.ends_with("update out of sequence") {
            Some(ErrorCode::OutOfSequence)
        } else if self.message.contains("is in use by the following services") {
            Some(ErrorCode::InUse)
        } else if self.message.contains("only updates to Labels are allowed") {
            Some(ErrorCode::Immutable)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code(body: &str) -> Option<ErrorCode> {
        serde_json::from_str::<ErrorBody>(body).unwrap().effective_code()
    }

    #[test]
    fn code_has_priority_over_the_message() {
        assert_eq!(code(r#"{"message":"page not found","code":"in-use"}"#), Some(ErrorCode::InUse));
        assert_eq!(code(r#"{"message":"page not found","code":"later"}"#), Some(ErrorCode::Unknown));
    }

    #[test]
    fn messages_of_earlier_releases_are_recognized() {
        assert_eq!(code(r#"{"message":"page not found"}"#), Some(ErrorCode::NoSuchEndpoint));
        assert_eq!(code(r#"{"message":"web has changed: update out of sequence"}"#), Some(ErrorCode::OutOfSequence));
        assert_eq!(code(r#"{"message":"service page not found"}"#), None);
    }
}
