//! Validates stack names.

use std::fmt;
use std::str::FromStr;

/// Maximum length of a name. It leaves room for `_` and a service name within one 63-byte DNS label.
const BYTES_MAX: usize = 61;

/// A stack name. It prefixes service names, so it has letters, digits, `-` and `_`, and starts with a letter or digit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StackName(String);

impl StackName {
    pub(super) fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for StackName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let inner = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        let begins = text.bytes().next().is_some_and(|byte| byte.is_ascii_alphanumeric());
        if begins && text.len() <= BYTES_MAX && text.bytes().all(inner) {
            return Ok(Self(text.to_owned()));
        }
        Err(format!(
            "a stack name must begin with a letter or digit, contain only letters, digits, \"-\" and \"_\", and have at \
             most {BYTES_MAX} characters"
        ))
    }
}

impl fmt::Display for StackName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_must_be_valid_service_prefixes() {
        for good in ["shop", "Shop-2", "a_b", "7", &"x".repeat(BYTES_MAX)] {
            assert_eq!(good.parse::<StackName>().unwrap().as_str(), good);
        }
        for bad in ["", " ", "-a", "_a", "a b", "a.b", "a/b", "é", &"x".repeat(BYTES_MAX + 1)] {
            assert!(bad.parse::<StackName>().is_err(), "{bad:?}");
        }
    }
}
