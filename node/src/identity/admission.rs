//! Admission: how a machine with a token becomes a node with a certificate.
//!
//! One request and one answer over TLS on the gossip port, distinguished from gossip by ALPN. The joiner knows the CA
//! only by the fingerprint in its token, and sends its secret only to a seed that proves to belong to that CA. The
//! shoal gives nothing to a joiner before its secret, clock and name are found good: see `docs/protocol.md#admission`.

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

use shoal_cluster::signer::vault::SecretKey;
use shoal_cluster::wire::extension::{FORMAT, FORMAT_FIRST};

use super::token::SECRET_BYTES;
use super::{Authority, Contacts};
use crate::identity::pending_connections::Permit;

#[cfg(test)]
pub(crate) use join::{AdmissionError, connect, join, join_at};
pub use join::{DEFAULT_PORT, join_any};
pub use serve::{Admits, MemberDirectory, channel, serve};
pub use unlock::ask_managers;

/// Version of the request and the answer, sent before them: one more than the newest format that the sender reads.
/// Later ones may be longer, never shorter.
const VERSION: u16 = FORMAT + 1;
/// That of the first release, which knows no other.
const VERSION_FIRST: u16 = FORMAT_FIRST + 1;
/// Longest request, in bytes.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// Longest answer, in bytes.
const ANSWER_BYTES_MAX: usize = 256 << 10;
/// Members named in an answer; the rest is learnt by gossip.
const MEMBERS_MAX: usize = 256;
/// Addresses named for each member.
const ADDRESSES_MAX: usize = 8;
/// Longest node name, as in DNS.
const NAME_BYTES_MAX: usize = 63;
/// Time for each step of the exchange, on both sides.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// How far the clock of a joiner may be off. The same bound as that at which nodes warn of each other's clocks.
pub const CLOCK_BOUND: Duration = Duration::from_secs(60);

const _: () = assert!(MEMBERS_MAX * (33 + ADDRESSES_MAX * 20) + 8192 < ANSWER_BYTES_MAX);

/// The request of a joiner.
#[derive(Serialize, Deserialize)]
struct AdmissionRequest {
    secret: [u8; SECRET_BYTES],
    /// PKCS#10 in DER, signed by the node key.
    signing_request: Vec<u8>,
    name: String,
    /// The joiner's wall clock, in milliseconds since 1970.
    wall_ms: u64,
}

/// The response of the shoal.
#[derive(Serialize, Deserialize)]
enum AdmissionResponse {
    Admitted(Box<Grant>),
    Refused(Refusal),
    /// Since format 5, where all keys come by intent.
    Certified(Box<Certified>),
}

#[derive(Serialize, Deserialize)]
struct Certified {
    leaf: Vec<u8>,
    /// The first root, which names the shoal.
    ca: Vec<u8>,
    /// The one that issued the leaf.
    root: Vec<u8>,
    members: Contacts,
}

#[derive(Serialize, Deserialize)]
struct Grant {
    leaf: Vec<u8>,
    ca: Vec<u8>,
    /// Managers only: the CA's key in PKCS#8, the secrets of the tokens for managers and workers.
    authority: Option<(Vec<u8>, [u8; SECRET_BYTES], [u8; SECRET_BYTES])>,
    /// The key that encrypts secrets and configs.
    data_key: [u8; 32],
    members: Contacts,
    /// The admitter's wall clock, in milliseconds since 1970.
    wall_ms: u64,
}

/// Why a shoal does not admit a joiner. Nothing about the shoal is in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The secret in the token is none of this shoal's.
    #[error("the token is wrong, was rotated or has run out; `shoal join-token` on a manager prints one that is valid")]
    WrongToken,
    /// The joiner's clock is too far from the shoal's.
    #[error("the clock here is {} s {} the shoal's, {bound_s} s are allowed; set the clock and try again", ahead_ms.unsigned_abs() / 1000, if *ahead_ms < 0 { "behind" } else { "ahead of" })]
    Clock {
        /// How far the joiner is ahead, in milliseconds; negative if it is behind.
        ahead_ms: i64,
        /// The bound in seconds.
        bound_s: u64,
    },
    /// Another node has this name.
    #[error("another node is called {name} already; choose another name with --name")]
    NameTaken {
        /// The name.
        name: String,
    },
    /// The name is not one.
    #[error(
        "the node name is not valid: 1 to 63 letters, digits, dots, hyphens or underscores; choose another with --name"
    )]
    BadName,
    /// The seed cannot admit anybody.
    #[error("the seed is not a manager; use the address of a manager")]
    NotManager,
    /// The joiner runs a release that cannot read what this shoal has written.
    #[error(
        "this release is too old for the shoal, which speaks version {ours} of admission; install the one that its nodes run"
    )]
    Version {
        /// The version of the shoal.
        ours: u16,
    },
    /// The request cannot be read.
    #[error("the shoal could not read the request; use the same version of shoal on all nodes")]
    BadRequest,
    /// This address asks too often.
    #[error("too many attempts from this address; it is tried again")]
    TooMany,
    /// The shoal itself is in trouble; its log says more.
    #[error("the seed could not issue a certificate; its log says why")]
    Internal,
    /// The joiner shows the key of a node that was removed.
    #[error("the key here is that of a node that was removed; delete the data directory and join anew")]
    Removed,
}

impl Refusal {
    /// Returns `true` if trying again cannot help.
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

/// What a joiner receives when it is admitted.
#[derive(Debug)]
pub struct Admitted {
    /// Its certificate.
    pub leaf: CertificateDer<'static>,
    /// The first root, which names the shoal.
    pub ca: CertificateDer<'static>,
    /// Later ones; the last has issued the leaf.
    pub roots: Vec<CertificateDer<'static>>,
    /// The CA's key and the secrets of the tokens, for managers before format 5.
    pub authority: Option<Authority>,
    /// Encrypts secrets and configs before format 5.
    pub data_key: Option<SecretKey>,
    /// Members that the admitter knows, itself among them: at most 256.
    pub members: Contacts,
}

/// The connection of a joiner: a TLS stream without a client certificate.
pub struct Joiner {
    pub(crate) stream: Box<dyn Duplex>,
    pub(crate) address: SocketAddr,
    /// Whether it is a locked manager that asks for its keys.
    pub(crate) is_locked: bool,
    /// Lost if too many others come before it has sent its request.
    pub(crate) place: Permit,
}

impl fmt::Debug for Joiner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Visitor").field("address", &self.address).finish_non_exhaustive()
    }
}

/// A stream in both directions.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Writes length, version and value: the length counts the version.
async fn write_value<V: Serialize>(stream: &mut (impl AsyncWrite + Unpin), version: u16, value: &V) -> io::Result<()> {
    let body = bincode::serde::encode_to_vec(value, bincode::config::standard()).map_err(io::Error::other)?;
    let mut bytes = u32::try_from(body.len() + 2).map_err(io::Error::other)?.to_be_bytes().to_vec();
    bytes.extend_from_slice(&version.to_be_bytes());
    bytes.extend_from_slice(&body);
    stream.write_all(&bytes).await?;
    stream.flush().await
}

/// What came over the stream instead of a value.
enum ReadError {
    Version(u16),
    Unreadable,
    Io(io::Error),
}

/// Reads what [`write_value`] writes, of at most `MAX` bytes, and its version. What a later one has at the end is left
/// out.
async fn read_value<V: DeserializeOwned, const MAX: usize>(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<(V, u16), ReadError> {
    let mut head = [0; 6];
    stream.read_exact(&mut head).await.map_err(ReadError::Io)?;
    let [a, b, c, d, major, minor] = head;
    let version = u16::from_be_bytes([major, minor]);
    if version < VERSION_FIRST {
        return Err(ReadError::Version(version));
    }
    let length = (u32::from_be_bytes([a, b, c, d]) as usize).checked_sub(2).ok_or(ReadError::Unreadable)?;
    if length > MAX {
        return Err(ReadError::Unreadable);
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.map_err(ReadError::Io)?;
    let limited = bincode::config::standard().with_limit::<MAX>();
    match bincode::serde::decode_from_slice(&body, limited) {
        Ok((value, read)) if read == length || version > VERSION => Ok((value, version)),
        Ok(_) | Err(_) => Err(ReadError::Unreadable),
    }
}

/// Returns `true` if a node may be called this.
fn is_name(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed)
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;

    use super::*;
    use crate::testing::corrupt::harmed;

    /// Reads a value, and what a peer could make of its bytes: none that lacks its end is taken.
    fn harm<V: Serialize + DeserializeOwned>(value: &V) {
        let mut good = Vec::new();
        block_on(write_value(&mut good, VERSION, value)).expect("memory takes it");
        let is_read = |mut bytes: &[u8]| block_on(read_value::<V, REQUEST_BYTES_MAX>(&mut bytes)).is_ok();
        assert!(is_read(&good));
        for bytes in harmed(&good) {
            assert!(!is_read(&bytes) || !good.starts_with(&bytes), "{bytes:?}");
        }
    }

    #[test]
    fn harmed_requests_and_answers_are_values_or_errors() {
        let members: Contacts = vec![(shoal_cluster::NodeId([1; 32]), vec![([192, 0, 2, 1], 7946).into()])];
        let (leaf, ca, secret) = (vec![1; 9], vec![2; 9], [3; SECRET_BYTES]);
        harm(&AdmissionRequest { secret, signing_request: leaf.clone(), name: "one".into(), wall_ms: 1 << 40 });
        harm(&AdmissionResponse::Refused(Refusal::WrongToken));
        let certified = Certified { leaf: leaf.clone(), ca: ca.clone(), root: ca.clone(), members: members.clone() };
        harm(&AdmissionResponse::Certified(certified.into()));
        let authority = Some((ca.clone(), secret, secret));
        harm(&AdmissionResponse::Admitted(
            Grant { leaf, ca, authority, data_key: [4; 32], members, wall_ms: 1 }.into(),
        ));
    }
}
