//! Parses and prints the SSH address of a node: `ssh://[USER@]HOST[:PORT][/SOCKET]`.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU16;
use std::str::FromStr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};

const URL_BYTES_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 255;
/// The longest path that Linux accepts for a Unix socket.
const SOCKET_BYTES_MAX: usize = 107;
const ESCAPED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.');

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SshHost {
    user: Option<String>,
    /// A host name, an address, or an alias from the user's SSH configuration.
    name: String,
    port: Option<NonZeroU16>,
    /// The API socket on the host, if it is not the default.
    pub socket: Option<String>,
}

impl SshHost {
    /// Returns the host at an IP address, with the user and the port of another host.
    pub fn at(address: IpAddr, like: Option<&Self>) -> Self {
        let user = like.and_then(|host| host.user.clone());
        Self { user, name: address.to_string(), port: like.and_then(|host| host.port), socket: None }
    }

    /// Returns the arguments that select this host on the command line of `ssh`.
    pub fn arguments(&self) -> Vec<String> {
        let mut arguments = Vec::new();
        if let Some(user) = &self.user {
            arguments.extend(["-l".to_owned(), user.clone()]);
        }
        if let Some(port) = self.port {
            arguments.extend(["-p".to_owned(), port.to_string()]);
        }
        arguments.extend(["--".to_owned(), self.name.clone()]);
        arguments
    }
}

impl FromStr for SshHost {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.len() > URL_BYTES_MAX {
            return Err(format!("the address is longer than {URL_BYTES_MAX} bytes"));
        }
        let rest = match text.split_once("://") {
            None => text,
            Some(("ssh", rest)) => rest,
            Some(_) => return Err("expected ssh://[USER@]HOST[:PORT][/SOCKET]".to_owned()),
        };

        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (user, address) = match authority.rsplit_once('@') {
            Some((user, address)) => (Some(plain_word("user name", user)?), address),
            None => (None, authority),
        };
        let (name, port) = match address.rsplit_once(':') {
            Some((name, port)) if !name.contains(':') || name.ends_with(']') => {
                (name, Some(port.parse().map_err(|_| "the port must be a number from 1 to 65535")?))
            }
            _ => (address, None),
        };
        let unbracketed = name.strip_circumfix('[', ']').unwrap_or(name);
        let name = match unbracketed.parse::<Ipv6Addr>() {
            Ok(address) => address.to_string(),
            Err(_) => plain_word("host name", name)?,
        };

        let path = percent_decode_str(path).decode_utf8().ok().filter(|path| !path.contains(char::is_control));
        let path = path.ok_or("the socket path must be UTF-8 without control characters")?;
        if path.len() > SOCKET_BYTES_MAX {
            return Err(format!("the socket path is longer than {SOCKET_BYTES_MAX} bytes"));
        }
        Ok(Self { user, name, port, socket: (path.len() > 1).then(|| path.into_owned()) })
    }
}

/// Validates a user or host name. `ssh` pastes both into the shell commands of `ProxyCommand` and `Match exec` without
/// quoting them.
fn plain_word(what: &str, word: &str) -> Result<String, String> {
    if word.len() > NAME_BYTES_MAX {
        return Err(format!("the {what} is longer than {NAME_BYTES_MAX} bytes"));
    }

    let is_plain = word.chars().all(|letter| letter.is_alphanumeric() || "._-+@".contains(letter));
    if word.is_empty() || word.starts_with('-') || !is_plain {
        return Err(format!(
            "the {what} must consist of letters, digits and . _ - + @, and must not begin with -; for other names, \
             define an alias in ~/.ssh/config"
        ));
    }
    Ok(word.to_owned())
}

impl fmt::Display for SshHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = self.user.as_ref().map_or_default(|user| format!("{user}@"));
        let name = if self.name.contains(':') { format!("[{}]", self.name) } else { self.name.clone() };
        let port = self.port.map_or_default(|port| format!(":{port}"));
        let path = utf8_percent_encode(self.socket.as_deref().unwrap_or_default(), ESCAPED_IN_PATH);
        write!(f, "ssh://{user}{name}{port}{path}")
    }
}

impl TryFrom<String> for SshHost {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<SshHost> for String {
    fn from(host: SshHost) -> Self {
        host.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_round_trip() {
        for (text, shown) in [
            ("web1", "ssh://web1"),
            ("ada@corp@web1:2222/", "ssh://ada@corp@web1:2222"),
            ("root@2001:db8::1", "ssh://root@[2001:db8::1]"),
            ("ssh://[::1]:22/run/a b%25.sock", "ssh://[::1]:22/run/a%20b%25.sock"),
        ] {
            let host: SshHost = text.parse().unwrap();
            assert_eq!(host.to_string(), shown);
            assert_eq!(shown.parse(), Ok(host));
        }
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        for text in ["", "ssh://", "tcp://a", "-v", "a b", "a;b", "$a@b", "a:secret@b", "a:0", "a:x", "a/%0A", "[a]"] {
            assert!(text.parse::<SshHost>().is_err(), "{text}");
        }
    }
}
