//! Answers ACME HTTP-01 challenges (RFC 8555, section 8.3).
//!
//! The answer consists of the token in the path and the account's thumbprint, so a node needs to know nothing about
//! the order.

const PREFIX: &str = "/.well-known/acme-challenge/";
const TOKEN_BYTES_MAX: usize = 256;

/// Returns the token in a challenge's path. The response repeats it, so only base64url characters are accepted.
pub(crate) fn token(path: &str) -> Option<&str> {
    let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let token = path.strip_prefix(PREFIX)?;
    ((1..=TOKEN_BYTES_MAX).contains(&token.len()) && token.bytes().all(is_base64url)).then_some(token)
}
