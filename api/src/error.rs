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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_of_a_later_release_is_unknown() {
        let body: ErrorBody = serde_json::from_str(r#"{"message":"a","code":"later"}"#).unwrap();
        assert_eq!(body.code, Some(ErrorCode::Unknown));
    }
}
