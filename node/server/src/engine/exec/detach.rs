//! Detects the key sequence that detaches a client from a terminal and leaves the process running.
//!
//! Input that matches the start of the sequence is held back until the sequence is either completed or broken.

use crate::http::error::{ApiError, abbreviate};

/// Docker's default detach keys.
const DEFAULT: &str = "ctrl-p,ctrl-q";
/// Maximum length of a detach sequence.
const KEYS_MAX: usize = 16;

/// A detach sequence and the number of its keys that have been matched so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Detach {
    keys: Vec<u8>,
    typed: usize,
}

impl Detach {
    /// Parses a comma-separated list of characters and `ctrl-X` keys.
    pub(crate) fn read(text: Option<&str>) -> Result<Self, ApiError> {
        let text = text.filter(|text| !text.is_empty()).unwrap_or(DEFAULT);
        let keys: Option<Vec<u8>> = text.split(',').map(key).collect();
        match keys.filter(|keys| keys.len() <= KEYS_MAX) {
            Some(keys) => Ok(Self { keys, typed: 0 }),
            None => Err(ApiError::BadRequest(format!(
                "Invalid escape keys ({}) provided: expected a comma-separated list of at most {KEYS_MAX} characters \
                 or ctrl-X keys",
                abbreviate(text)
            ))),
        }
    }

    /// Returns the bytes to forward, and whether the sequence is complete. Input after the sequence is dropped.
    pub(super) fn pass(&mut self, piece: &[u8]) -> (Vec<u8>, bool) {
        let mut out = Vec::with_capacity(piece.len());
        for byte in piece {
            if self.typed > 0 && self.keys[self.typed] != *byte {
                out.extend_from_slice(&self.keys[..self.typed]);
                self.typed = 0;
            }

            if self.keys[self.typed] == *byte {
                self.typed += 1;
            } else {
                out.push(*byte);
            }

            if self.typed == self.keys.len() {
                return (out, true);
            }
        }

        (out, false)
    }
}

fn key(text: &str) -> Option<u8> {
    match (text.strip_prefix("ctrl-"), text.as_bytes()) {
        (Some(name), _) => match name.as_bytes() {
            [letter @ (b'a'..=b'z' | b'@' | b'['..=b'_')] => Some(letter.to_ascii_uppercase() & 0x1f),
            _ => None,
        },
        (None, [byte]) if byte.is_ascii() => Some(*byte),
        (None, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_keys_across_chunks() {
        let mut detach = Detach::read(None).unwrap();
        assert_eq!(detach.pass(b"a\x10b"), (b"a\x10b".to_vec(), false), "a partial match is forwarded");
        assert_eq!(detach.pass(b"\x10"), (Vec::new(), false));
        assert_eq!(detach.pass(b"\x10"), (b"\x10".to_vec(), false));
        assert_eq!(detach.pass(b"\x11after"), (Vec::new(), true));
        let mut word = Detach::read(Some("q,ctrl-[,ctrl-@")).unwrap();
        assert_eq!(word.pass(b"qq\x1b\0"), (b"q".to_vec(), true));
    }

    #[test]
    fn rejects_invalid_keys() {
        for bad in ["ctrl-", "ctrl-1", "ctrl-ab", "ab", ",", "a,", "ü", "a,a,a,a,a,a,a,a,a,a,a,a,a,a,a,a,a"] {
            assert!(Detach::read(Some(bad)).is_err(), "{bad}");
        }
        assert_eq!(Detach::read(Some("")).unwrap(), Detach::read(None).unwrap());
    }
}
