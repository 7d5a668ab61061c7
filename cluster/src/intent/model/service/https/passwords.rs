//! Parses the password files for basic authentication, as `htpasswd -B` writes them.

use alloc::collections::BTreeMap;
use alloc::string::String;
use core::ops::RangeInclusive;

const USERS_MAX: usize = 1_000;
const USER_BYTES_MAX: usize = 255;
/// Checking a password takes about a second at the highest cost.
const COSTS: RangeInclusive<u8> = 4..=14;
const SALT_AND_DIGEST_CHARS: usize = 53;

/// A password file is invalid. The message repeats nothing from the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    #[error("it must list 1 to {USERS_MAX} users")]
    Count,
    #[error("line {0} is not USER:HASH with a bcrypt hash of cost 4 to 14")]
    Line(usize),
    #[error("line {0} repeats a user")]
    Repeated(usize),
}

/// Returns the bcrypt hash of each user.
pub fn parse(file: &[u8]) -> Result<BTreeMap<String, String>, PasswordError> {
    let mut users = BTreeMap::new();
    for (number, line) in (1..).zip(file.split(|byte| *byte == b'\n')) {
        let line = line.trim_ascii();
        if line.is_empty() || line.starts_with(b"#") {
            continue;
        }

        let (user, hash) = parse_line(line).ok_or(PasswordError::Line(number))?;
        if users.insert(user.into(), hash.into()).is_some() {
            return Err(PasswordError::Repeated(number));
        }
    }
    if (1..=USERS_MAX).contains(&users.len()) { Ok(users) } else { Err(PasswordError::Count) }
}

fn parse_line(line: &[u8]) -> Option<(&str, &str)> {
    let (user, hash) = str::from_utf8(line).ok()?.split_once(':')?;
    let (cost, digest) = hash.strip_prefix("$2")?.strip_prefix(['a', 'b', 'y'])?.strip_prefix('$')?.split_once('$')?;

    let is_valid = (1..=USER_BYTES_MAX).contains(&user.len())
        && !user.contains(char::is_control)
        && cost.len() == 2
        && COSTS.contains(&cost.parse().ok()?)
        && digest.len() == SALT_AND_DIGEST_CHARS
        && digest.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"./".contains(&byte));
    is_valid.then_some((user, hash))
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use super::*;

    #[test]
    fn only_affordable_bcrypt_hashes_are_accepted() {
        let digest = ".".repeat(SALT_AND_DIGEST_CHARS);
        for (file, expected) in [
            (format!("# staff\nada:$2y$05${digest}\r\n\nbob:$2a$14${digest}"), Ok(2)),
            (format!("ada:$2y$31${digest}"), Err(PasswordError::Line(1))),
            (format!("a\rb:$2y$05${digest}"), Err(PasswordError::Line(1))),
            (format!("ada:$2y$05${digest}\n").repeat(2), Err(PasswordError::Repeated(2))),
            ("\nada:password".into(), Err(PasswordError::Line(2))),
            ("\n".into(), Err(PasswordError::Count)),
        ] {
            assert_eq!(parse(file.as_bytes()).map(|users| users.len()), expected, "{file}");
        }
    }
}
