//! The admission protocol, which gives a certificate to a machine that presents a join token.
//!
//! The exchange is one request and one response over TLS on the gossip port, selected by ALPN. The joining node knows
//! only the CA fingerprint in its token, and sends its secret only after the seed has presented a certificate from
//! that CA. The seed checks the secret, the clock and the node name before it reveals anything. See
//! `docs/internals/trust.md#admission`.

mod join;
mod serve;
mod unlock;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use shoal_cluster::wire::extension::{FORMAT, FORMAT_OLDEST};

use super::Contacts;
use super::token::SECRET_BYTES;
use crate::identity::pending_connections::Permit;

#[cfg(test)]
pub(crate) use join::{AdmissionError, connect, join, join_at};
pub use join::{DEFAULT_PORT, join_any};
pub use serve::{MemberDirectory, channel, serve};
pub use unlock::ask_managers;

/// The protocol version that precedes each request and response: the newest format that the sender reads, plus one.
/// Later versions may append fields but never remove any.
const VERSION: u16 = FORMAT + 1;
/// The protocol version of the previous release. Senders of older versions get an error.
const VERSION_OLDEST: u16 = FORMAT_OLDEST + 1;
const REQUEST_BYTES_MAX: usize = 64 << 10;
const ANSWER_BYTES_MAX: usize = 256 << 10;
/// Maximum number of members in a response. The new node learns the rest through gossip.
const MEMBERS_MAX: usize = 256;
/// Maximum number of addresses for each member in a response.
const ADDRESSES_MAX: usize = 8;
/// Maximum length of a node name, as for a DNS label.
const NAME_BYTES_MAX: usize = 63;
/// Timeout for each step of the exchange, on both sides.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum clock offset of a joining node. Members warn about each other's clocks at the same threshold.
pub const CLOCK_BOUND: Duration = Duration::from_mins(1);

const _: () = assert!(MEMBERS_MAX * (33 + ADDRESSES_MAX * 20) + 8192 < ANSWER_BYTES_MAX);

#[derive(Serialize, Deserialize)]
struct AdmissionRequest {
    secret: [u8; SECRET_BYTES],
    /// PKCS#10 in DER, signed by the node key.
    signing_request: Vec<u8>,
    name: String,
    /// The joining node's wall clock, in milliseconds since 1970.
    wall_ms: u64,
}

#[derive(Serialize, Deserialize)]
enum AdmissionResponse {
    /// Never sent. Variants are encoded by position, so this placeholder must stay.
    Unused,
    Refused(Refusal),
    Certified(Box<Certified>),
}

#[derive(Serialize, Deserialize)]
struct Certified {
    leaf: Vec<u8>,
    /// The first root certificate, which identifies the cluster.
    ca: Vec<u8>,
    /// The root certificate that issued the leaf.
    root: Vec<u8>,
    members: Contacts,
}

/// The reason why a seed rejects a joining node. It reveals nothing about the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("the token is wrong, was rotated or has expired; run `shoal join-token` on a manager to get a valid token")]
    WrongToken,
    #[error("the joining node's clock is {} s {} the cluster's, and the limit is {bound_s} s; set the clock and try again", ahead_ms.unsigned_abs() / 1000, if *ahead_ms < 0 { "behind" } else { "ahead of" })]
    Clock {
        /// How far the joining node's clock is ahead. Negative if it is behind.
        ahead_ms: i64,
        /// The maximum allowed offset.
        bound_s: u64,
    },
    #[error("another node is already named {name}; choose another name with --name")]
    NameTaken { name: String },
    #[error(
        "the node name is not valid: use 1 to 63 letters, digits, dots, hyphens or underscores; choose another name with --name"
    )]
    BadName,
    #[error("the seed is not a manager; use the address of a manager")]
    NotManager,
    /// The joining node's release cannot read the cluster's format.
    #[error(
        "this release is too old for the cluster, which uses version {ours} of the admission protocol; install the release that the other nodes run"
    )]
    Version {
        /// The cluster's protocol version.
        ours: u16,
    },
    #[error("the seed could not parse the request; use the same version of shoal on all nodes")]
    BadRequest,
    #[error("too many attempts from this address; the node will retry")]
    TooMany,
    #[error("the seed could not issue a certificate; see the seed's log for the reason")]
    Internal,
    #[error("this key belongs to a node that was removed from the cluster; delete the data directory and join again")]
    Removed,
}

impl Refusal {
    /// Returns `true` if a retry cannot succeed.
    pub fn is_definite(&self) -> bool {
        match self {
            Self::WrongToken
            | Self::Clock { .. }
            | Self::NameTaken { .. }
            | Self::BadName
            | Self::Version { .. }
            | Self::BadRequest
            | Self::Removed => true,
            Self::NotManager | Self::TooMany | Self::Internal => false,
        }
    }
}

/// The data that a node receives when it is admitted.
#[derive(Debug)]
pub struct Admitted {
    /// The node's certificate.
    pub leaf: CertificateDer<'static>,
    /// The first root certificate, which identifies the cluster.
    pub ca: CertificateDer<'static>,
    /// Later root certificates. The last of them issued the leaf.
    pub roots: Vec<CertificateDer<'static>>,
    /// Up to 256 members that the seed knows, including the seed itself.
    pub members: Contacts,
}

/// An incoming TLS connection without a client certificate, from a joining node or a locked manager.
pub struct Joiner {
    pub stream: Box<dyn Duplex>,
    pub address: SocketAddr,
    /// Whether the client is a locked manager that asks to be unlocked.
    pub is_locked: bool,
    /// Revoked if too many newer connections arrive before the client has sent its request.
    pub permit: Permit,
}

impl fmt::Debug for Joiner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Joiner").field("address", &self.address).finish_non_exhaustive()
    }
}

/// A bidirectional stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Writes the length, the version and the value. The length includes the version.
async fn write_value<V: Serialize>(stream: &mut (impl AsyncWrite + Unpin), version: u16, value: &V) -> io::Result<()> {
    let body = bincode::serde::encode_to_vec(value, bincode::config::standard()).map_err(io::Error::other)?;
    let mut bytes = u32::try_from(body.len() + 2).map_err(io::Error::other)?.to_be_bytes().to_vec();
    bytes.extend_from_slice(&version.to_be_bytes());
    bytes.extend_from_slice(&body);

    stream.write_all(&bytes).await?;
    stream.flush().await
}

/// The reason why [`read_value`] failed.
enum ReadError {
    /// The sender has this protocol version, which is too old.
    Version(u16),
    Unreadable,
    Io(io::Error),
}

/// Reads a value of at most `MAX` bytes that was written by [`write_value`], and returns it with its version. Trailing
/// bytes are ignored if the version is newer than [`VERSION`].
async fn read_value<V: DeserializeOwned, const MAX: usize>(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<(V, u16), ReadError> {
    let mut head = [0; 6];
    stream.read_exact(&mut head).await.map_err(ReadError::Io)?;
    let [a, b, c, d, major, minor] = head;
    let version = u16::from_be_bytes([major, minor]);

    let length = (u32::from_be_bytes([a, b, c, d]) as usize).checked_sub(2).ok_or(ReadError::Unreadable)?;
    if length > MAX {
        return Err(ReadError::Unreadable);
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.map_err(ReadError::Io)?;

    // Closing a connection with unread data would reset it, and the sender would not get the refusal.
    if version < VERSION_OLDEST {
        return Err(ReadError::Version(version));
    }

    let limited = bincode::config::standard().with_limit::<MAX>();
    match bincode::serde::decode_from_slice(&body, limited) {
        Ok((value, read)) if read == length || version > VERSION => Ok((value, version)),
        Ok(_) | Err(_) => Err(ReadError::Unreadable),
    }
}

/// Returns `true` if `name` is a valid node name.
fn is_name(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed)
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;

    use super::*;
    use crate::corrupt::corrupted;

    /// Checks that a value can be read, that corrupted encodings cause no panic, and that truncations are rejected.
    fn check_corruptions<V: Serialize + DeserializeOwned>(value: &V) {
        let mut good = Vec::new();
        block_on(write_value(&mut good, VERSION, value)).expect("writing to memory succeeds");
        let is_read = |mut bytes: &[u8]| block_on(read_value::<V, REQUEST_BYTES_MAX>(&mut bytes)).is_ok();
        assert!(is_read(&good));
        for bytes in corrupted(&good) {
            assert!(!is_read(&bytes) || !good.starts_with(&bytes), "{bytes:?}");
        }
    }

    #[test]
    fn corrupted_messages_do_not_panic() {
        let members: Contacts = vec![(shoal_cluster::NodeId([1; 32]), vec![([192, 0, 2, 1], 7946).into()])];
        let leaf = vec![1; 9];
        let ca = vec![2; 9];
        let secret = [3; SECRET_BYTES];

        check_corruptions(&AdmissionRequest {
            secret,
            signing_request: leaf.clone(),
            name: "one".into(),
            wall_ms: 1 << 40,
        });
        check_corruptions(&AdmissionResponse::Refused(Refusal::WrongToken));

        let certified = Certified { leaf, ca: ca.clone(), root: ca, members };
        check_corruptions(&AdmissionResponse::Certified(certified.into()));
    }
}
