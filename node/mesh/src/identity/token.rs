//! Join tokens, which identify a cluster and prove that their holder may join it.
//!
//! The format is `SHOAL-1-<CA fingerprint>-<secret and checksum>`, with both parts in lower-case base 32. The text
//! does not reveal the role that a token grants. As in Docker Swarm, each role has its own secret.

use std::fmt;
use std::str::FromStr;
use std::sync::LazyLock;

use data_encoding::{Encoding, Specification};
use sha2::{Digest, Sha256};
use shoal_sys::random::random;

pub const SECRET_BYTES: usize = 16;
const PREFIX: &str = "SHOAL-1-";
const FINGERPRINT_TEXT: usize = 52;
const CHECK_BYTES: usize = 4;
const SECRET_TEXT: usize = 32;

/// Lower-case base 32 without padding (RFC 4648, section 6).
pub(super) static BASE32: LazyLock<Encoding> = LazyLock::new(|| {
    let mut specification = Specification::new();
    specification.symbols.push_str("abcdefghijklmnopqrstuvwxyz234567");
    specification.encoding().expect("the alphabet has 32 different symbols")
});

/// The secret part of a token. It is compared in constant time and hidden in `Debug` output.
#[derive(Clone, Copy)]
pub struct Secret(pub(super) [u8; SECRET_BYTES]);

/// A join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token {
    /// The SHA-256 fingerprint of the CA certificate to trust.
    pub fingerprint: [u8; 32],
    /// Proves that the holder may join.
    pub secret: Secret,
}

/// The reason why a token cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("not a join token: a token starts with SHOAL-1-; run `shoal join-token` on a manager to get one")]
    NotAToken,
    #[error("this release does not support the token's version; use the same version of shoal on all nodes")]
    Version,
    #[error("the token is cut short; copy the whole token")]
    CutShort,
    #[error("the token is too long; copy only the token")]
    TooLong,
    #[error("the token contains a typing error; copy and paste it instead of typing it")]
    Mistyped,
}

impl Secret {
    /// Generates a random secret.
    pub fn generate() -> Self {
        Self(random())
    }

    /// Returns the raw bytes. Only send them to a seed that has been verified.
    pub(super) fn bytes(&self) -> [u8; SECRET_BYTES] {
        self.0
    }
}

impl From<[u8; SECRET_BYTES]> for Secret {
    fn from(bytes: [u8; SECRET_BYTES]) -> Self {
        Self(bytes)
    }
}

impl PartialEq for Secret {
    /// Compares every byte of the two hashes, so that the timing reveals nothing about the secret.
    fn eq(&self, other: &Self) -> bool {
        let ours = Sha256::digest(self.0);
        let theirs = Sha256::digest(other.0);
        let difference = ours.iter().zip(theirs).fold(0, |difference, (a, b)| difference | (a ^ b));
        std::hint::black_box(difference) == 0
    }
}

impl Eq for Secret {}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut secret = self.secret.0.to_vec();
        secret.extend_from_slice(&self.check());
        write!(f, "{PREFIX}{}-{}", BASE32.encode(&self.fingerprint), BASE32.encode(&secret))
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        let Some(rest) = text.strip_prefix(PREFIX) else {
            return Err(match text.strip_prefix("SHOAL-") {
                Some("" | "1") => TokenError::CutShort,
                Some(_) => TokenError::Version,
                None => TokenError::NotAToken,
            });
        };

        if rest.len() < FINGERPRINT_TEXT + 1 + SECRET_TEXT {
            return Err(TokenError::CutShort);
        }
        if rest.len() > FINGERPRINT_TEXT + 1 + SECRET_TEXT {
            return Err(TokenError::TooLong);
        }

        let (fingerprint, secret) = rest.split_once('-').ok_or(TokenError::Mistyped)?;
        let fingerprint = decode(fingerprint)?.try_into().map_err(|_| TokenError::Mistyped)?;
        let bytes = decode(secret)?;
        let (secret, check) = bytes.split_first_chunk::<SECRET_BYTES>().ok_or(TokenError::Mistyped)?;

        let token = Self { fingerprint, secret: Secret(*secret) };
        if check == token.check() { Ok(token) } else { Err(TokenError::Mistyped) }
    }
}

impl Token {
    fn check(&self) -> [u8; CHECK_BYTES] {
        let digest = Sha256::new().chain_update(PREFIX).chain_update(self.fingerprint).chain_update(self.secret.0);
        let mut check = [0; CHECK_BYTES];
        check.copy_from_slice(&digest.finalize()[..CHECK_BYTES]);
        check
    }
}

fn decode(text: &str) -> Result<Vec<u8>, TokenError> {
    BASE32.decode(text.as_bytes()).map_err(|_| TokenError::Mistyped)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> Token {
        Token { fingerprint: [0xab; 32], secret: Secret::generate() }
    }

    #[test]
    fn token_round_trips() {
        let token = token();
        assert_eq!(format!(" {token}\n").parse(), Ok(token));
    }

    #[test]
    fn truncations_and_typos_are_detected() {
        let text = token().to_string();
        for length in "SHOAL-1".len()..text.len() {
            assert_eq!(text[..length].parse::<Token>(), Err(TokenError::CutShort), "at {length}");
        }

        for at in PREFIX.len()..text.len() {
            let mut typo = text.clone().into_bytes();
            typo[at] = if typo[at] == b'a' { b'b' } else { b'a' };
            let typo = String::from_utf8(typo).expect("ascii");
            assert_eq!(typo.parse::<Token>(), Err(TokenError::Mistyped), "at {at}");
        }

        assert_eq!(format!("{text}x").parse::<Token>(), Err(TokenError::TooLong));
    }

    #[test]
    fn other_input_gets_a_specific_error() {
        assert_eq!("SWMTKN-1-abc-def".parse::<Token>(), Err(TokenError::NotAToken));
        assert_eq!("".parse::<Token>(), Err(TokenError::NotAToken));
        assert_eq!("SHOAL-2-abc-def".parse::<Token>(), Err(TokenError::Version));
        assert_eq!(format!("SHOAL-1-{}", "ö".repeat(60)).parse::<Token>(), Err(TokenError::TooLong));
    }

    #[test]
    fn debug_hides_the_secret() {
        let token = Token { fingerprint: [0; 32], secret: Secret([0x41; SECRET_BYTES]) };
        assert!(!format!("{token:?}").contains("65"), "{token:?}");
    }
}
