//! Network aliases that contain dots, such as `auth.example.com`.
//!
//! Earlier releases reject a service with such a [`Name`](crate::name::Name), so these aliases are an extension field.

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::ServiceSpec;
use crate::limits::NAME_BYTES_MAX;
use crate::wire::extension::{Field, encode_field};
use crate::wire::{self, WireError};

/// The maximum length of a DNS name in text form.
const BYTES_MAX: usize = 253;

/// A DNS name with at least one dot, as it was written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DottedName(String);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{text:?} is not a valid DNS name: use at most {BYTES_MAX} characters, with 1 to {NAME_BYTES_MAX} letters, \
     digits, \"-\" and \"_\" between the dots"
)]
pub struct DottedNameError {
    text: String,
}

impl DottedName {
    pub fn new(text: &str) -> Result<Self, DottedNameError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        let is_label = |label: &str| (1..=NAME_BYTES_MAX).contains(&label.len()) && label.bytes().all(is_allowed);

        let relative = text.trim_suffix('.');
        if !text.contains('.') || relative.len() > BYTES_MAX || !relative.split('.').all(is_label) {
            return Err(DottedNameError { text: text.chars().take(BYTES_MAX).collect() });
        }
        Ok(Self(text.to_string()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name in lower case and without a final dot, as DNS looks it up.
    pub fn folded(&self) -> String {
        self.0.trim_end_matches('.').to_ascii_lowercase()
    }
}

impl TryFrom<String> for DottedName {
    type Error = DottedNameError;

    fn try_from(text: String) -> Result<Self, DottedNameError> {
        Self::new(&text)
    }
}

impl From<DottedName> for String {
    fn from(name: DottedName) -> Self {
        name.0
    }
}

/// The dotted aliases of each network, in the order of the networks.
pub(super) const FIELD: Field<ServiceSpec> = Field {
    number: 4,
    write: |spec| {
        if spec.networks.iter().all(|attachment| attachment.dotted_aliases.is_empty()) {
            return None;
        }
        let aliases: Vec<_> = spec.networks.iter().map(|attachment| &attachment.dotted_aliases).collect();
        encode_field(7, &aliases)
    },
    read: |spec, bytes| {
        let aliases: Vec<Vec<DottedName>> = wire::decode(bytes)?;
        if aliases.len() != spec.networks.len() {
            return Err(WireError::Malformed);
        }

        for (attachment, aliases) in spec.networks.iter_mut().zip(aliases) {
            attachment.dotted_aliases = aliases;
        }
        Ok(None)
    },
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_validated() {
        assert_eq!(DottedName::new("Auth.Example.com.").unwrap().folded(), "auth.example.com");
        for bad in ["web", ".", "a..b", ".a", "*.a", "a b.c", &"a.".repeat(128), &("x".repeat(64) + ".a")] {
            assert!(DottedName::new(bad).is_err(), "{bad}");
        }
    }
}
