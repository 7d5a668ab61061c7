//! The joining side: finds the seed, makes sure that it belongs to the shoal of the token, asks, and checks the
//! answer.
//!
//! Input: seed addresses, a token, the new node's key and name. Output: [`Admitted`], or an error that says whether
//! trying again can help.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_rustls::TlsConnector;
use futures_rustls::client::TlsStream;
use libp2p::tcp::tokio::TcpStream;
use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};
use shoal_cluster::signer::vault::SecretKey;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::{
    ANSWER_BYTES_MAX, AdmissionRequest, AdmissionResponse, Admitted, Certified, Grant, ReadError, Refusal,
    STEP_TIMEOUT, VERSION, VERSION_FIRST, read_value, write_value,
};
use crate::identity::{
    ADMIT_ALPN, Authority, IdentityError, NodeKey, Secret, Secrets, Token, fingerprint, node_id_of, server_name, short,
    tls,
};
use shoal_api::timestamp::now_ms;

/// The port of gossip and admission when a seed names none.
pub const DEFAULT_PORT: u16 = 7946;
const BACKOFF_FIRST: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// Why a seed did not admit this node. Nothing was kept on either side.
#[derive(Debug, thiserror::Error)]
pub enum AdmissionError {
    /// The seed's name has no address.
    #[error("cannot find the address of the seed {seed}: {source}")]
    Resolve {
        /// The seed as it was given.
        seed: String,
        /// What the resolver said.
        source: io::Error,
    },
    /// Nobody answers there, or the connection broke.
    #[error("cannot reach the seed {seed}: {source}")]
    Unreachable {
        /// The seed as it was given.
        seed: String,
        /// What the system said.
        source: io::Error,
    },
    /// The seed was silent for too long.
    #[error("the seed {seed} does not answer")]
    Timeout {
        /// The seed as it was given.
        seed: String,
    },
    /// What answers there is not a shoal.
    #[error("what listens at {seed} is not a shoal that admits nodes: {reason}")]
    NotAShoal {
        /// The seed as it was given.
        seed: String,
        /// What TLS said.
        reason: String,
    },
    /// The seed belongs to another CA than the token.
    #[error(
        "the seed {seed} belongs to another shoal (CA {found}; the token is for CA {expected}), or its CA was rotated since; check address and token"
    )]
    OtherShoal {
        /// The seed as it was given.
        seed: String,
        /// Begin of the fingerprint of its CA.
        found: String,
        /// Begin of the fingerprint in the token.
        expected: String,
    },
    /// The shoal refused, with a reason.
    #[error("the shoal at {seed} refused this node: {refusal}")]
    Refused {
        /// The seed as it was given.
        seed: String,
        /// The reason.
        refusal: Refusal,
    },
    /// The answer makes no sense.
    #[error("the answer of the seed {seed} {what}")]
    Nonsense {
        /// The seed as it was given.
        seed: String,
        /// What is wrong with it.
        what: &'static str,
    },
    /// This side cannot make its request.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// There is no seed to ask.
    #[error("no seed to ask; name one with --seed HOST:PORT")]
    NoSeed,
}

impl AdmissionError {
    /// Returns `true` if asking the same seed again cannot help.
    pub fn is_definite(&self) -> bool {
        match self {
            Self::Refused { refusal, .. } => refusal.is_definite(),
            Self::OtherShoal { .. } | Self::Identity(_) | Self::NoSeed => true,
            Self::Resolve { .. } | Self::Unreachable { .. } | Self::Timeout { .. } => false,
            Self::NotAShoal { .. } | Self::Nonsense { .. } => false,
        }
    }
}

/// Asks the seeds in turn, round after round with growing pauses, until one admits this node. Every failure is passed
/// to `on_failure`. Gives up only when all seeds of one round refused for good; the error is that of the last.
pub async fn join_any(
    seeds: &[String],
    token: &Token,
    key: &NodeKey,
    name: &str,
    mut on_failure: impl FnMut(&str, &AdmissionError),
) -> Result<Admitted, AdmissionError> {
    let mut pause = BACKOFF_FIRST;
    loop {
        let mut last_error = Some(AdmissionError::NoSeed);
        let mut all_definite = true;
        for seed in seeds {
            match join(seed, token, key, name).await {
                Ok(admitted) => return Ok(admitted),
                Err(error) => {
                    on_failure(seed, &error);
                    all_definite &= error.is_definite();
                    last_error = Some(error);
                }
            }
        }
        if let Some(error) = last_error.filter(|_| all_definite) {
            return Err(error);
        }
        sleep(pause).await;
        pause = (pause * 2).min(BACKOFF_MAX);
    }
}

/// Asks one seed, `host:port` or `host`, to admit the node that holds `key`. Takes at most some tens of seconds.
pub async fn join(seed: &str, token: &Token, key: &NodeKey, name: &str) -> Result<Admitted, AdmissionError> {
    let wall_ms = now_ms();
    match join_at(seed, token, key, name, wall_ms, VERSION).await {
        // The first release insists on its own.
        Err(AdmissionError::Refused { refusal: Refusal::Version { ours: VERSION_FIRST }, .. }) => {
            join_at(seed, token, key, name, wall_ms, VERSION_FIRST).await
        }
        joined => joined,
    }
}

/// Does what [`join`] does with a wall clock that shows `wall_ms`, in one version.
pub(crate) async fn join_at(
    seed: &str,
    token: &Token,
    key: &NodeKey,
    name: &str,
    wall_ms: u64,
    version: u16,
) -> Result<Admitted, AdmissionError> {
    let (mut stream, address) = connect(seed, token).await?;
    let request = AdmissionRequest {
        secret: token.secret.bytes(),
        signing_request: key.signing_request()?,
        name: name.to_owned(),
        wall_ms,
    };
    let unreachable = |source| AdmissionError::Unreachable { seed: seed.to_owned(), source };
    let silent = |_| AdmissionError::Timeout { seed: seed.to_owned() };
    timeout(STEP_TIMEOUT, write_value(&mut stream, version, &request)).await.map_err(silent)?.map_err(unreachable)?;
    let nonsense = |what| AdmissionError::Nonsense { seed: seed.to_owned(), what };
    let answer =
        timeout(STEP_TIMEOUT, read_value::<AdmissionResponse, ANSWER_BYTES_MAX>(&mut stream)).await.map_err(silent)?;
    match answer {
        Ok((AdmissionResponse::Admitted(grant), _)) => {
            let ahead_ms = i128::from(wall_ms) - i128::from(grant.wall_ms);
            let admitted = accept(*grant, token, key).map_err(nonsense)?;
            info!(%address, node = %key.node_id(), clock_ahead_ms = %ahead_ms, "admitted to the shoal");
            Ok(admitted)
        }
        Ok((AdmissionResponse::Certified(certified), _)) => {
            let Certified { leaf, ca, root, members } = *certified;
            info!(%address, node = %key.node_id(), "admitted to the shoal");
            let roots = (root != ca).then(|| root.into()).into_iter().collect();
            Ok(Admitted { leaf: leaf.into(), ca: ca.into(), roots, authority: None, data_key: None, members })
        }
        Ok((AdmissionResponse::Refused(refusal), _)) => Err(AdmissionError::Refused { seed: seed.to_owned(), refusal }),
        Err(ReadError::Version(ours)) => {
            Err(AdmissionError::Refused { seed: seed.to_owned(), refusal: Refusal::Version { ours } })
        }
        Err(ReadError::Unreadable) => Err(nonsense("cannot be read; use the same version of shoal on all nodes")),
        Err(ReadError::Io(source)) => Err(unreachable(source)),
    }
}

/// Checks that what was granted is for this key and from the CA in the token.
fn accept(grant: Grant, token: &Token, key: &NodeKey) -> Result<Admitted, &'static str> {
    let (leaf, ca) = (CertificateDer::from(grant.leaf), CertificateDer::from(grant.ca));
    if fingerprint(&ca) != token.fingerprint {
        return Err("names another CA than the token");
    }
    if node_id_of(std::slice::from_ref(&leaf)) != Some(key.node_id()) {
        return Err("holds the certificate of another node");
    }
    let authority = grant.authority.map(|(ca_key, manager, worker)| Authority {
        ca_key,
        secrets: Secrets { manager: Secret::from(manager), worker: Secret::from(worker) },
    });
    let data_key = Some(SecretKey(grant.data_key));
    Ok(Admitted { leaf, ca, roots: Vec::new(), authority, data_key, members: grant.members })
}

/// Connects to the first address of the seed that answers, by TLS.
pub(crate) async fn connect(seed: &str, token: &Token) -> Result<(TlsStream<TcpStream>, SocketAddr), AdmissionError> {
    let resolved = timeout(STEP_TIMEOUT, tokio::net::lookup_host(with_port(seed))).await;
    let resolved = resolved.map_err(|_| AdmissionError::Timeout { seed: seed.to_owned() })?;
    let addresses = resolved.map_err(|source| AdmissionError::Resolve { seed: seed.to_owned(), source })?;
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in addresses {
        match timeout(STEP_TIMEOUT, tokio::net::TcpStream::connect(address)).await {
            Ok(Ok(socket)) => return Ok((handshake(seed, token, socket).await?, address)),
            Ok(Err(error)) => last = error,
            Err(_) => last = io::ErrorKind::TimedOut.into(),
        }
    }
    Err(AdmissionError::Unreachable { seed: seed.to_owned(), source: last })
}

async fn handshake(
    seed: &str,
    token: &Token,
    socket: tokio::net::TcpStream,
) -> Result<TlsStream<TcpStream>, AdmissionError> {
    let pinned = Arc::new(PinnedCa { expected: token.fingerprint, found: Mutex::new(None) });
    let config = tls::nameless_client(pinned.clone(), ADMIT_ALPN)?;
    let connecting = TlsConnector::from(config).connect(server_name(), TcpStream(socket));
    let error = match timeout(STEP_TIMEOUT, connecting).await {
        Ok(Ok(stream)) => return Ok(stream),
        Ok(Err(error)) => error,
        Err(_) => return Err(AdmissionError::Timeout { seed: seed.to_owned() }),
    };
    let found = pinned.found.lock().map(|found| *found).unwrap_or_default();
    Err(match found {
        Some(found) => AdmissionError::OtherShoal {
            seed: seed.to_owned(),
            found: short(&found),
            expected: short(&token.fingerprint),
        },
        None if error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()) => {
            AdmissionError::NotAShoal { seed: seed.to_owned(), reason: error.to_string() }
        }
        None => AdmissionError::Unreachable { seed: seed.to_owned(), source: error },
    })
}

/// Adds the default port to a seed that names none.
fn with_port(seed: &str) -> String {
    if let Ok(address) = seed.parse::<IpAddr>() {
        return SocketAddr::new(address, DEFAULT_PORT).to_string();
    }
    match seed.rsplit_once(':') {
        Some((_, port)) if port.parse::<u16>().is_ok() => seed.to_owned(),
        Some(_) | None => format!("{seed}:{DEFAULT_PORT}"),
    }
}

/// Trusts exactly the CA whose certificate has the fingerprint in the token, and notes another that was shown.
#[derive(Debug)]
struct PinnedCa {
    expected: [u8; 32],
    found: Mutex<Option<[u8; 32]>>,
}

impl tls::Verifier for PinnedCa {
    /// Whatever the date: the shoal's answer says by how much a clock here is off.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<(), rustls::Error> {
        let Some(ca) = others.iter().find(|ca| fingerprint(ca) == self.expected) else {
            if let (Some(ca), Ok(mut found)) = (others.last(), self.found.lock()) {
                *found = Some(fingerprint(ca));
            }
            return Err(CertificateError::UnknownIssuer.into());
        };
        let is_node = node_id_of(std::slice::from_ref(leaf)).is_some();
        tls::check_issuer(leaf, ca).ok().filter(|()| is_node).ok_or(CertificateError::BadSignature.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_without_a_port_gets_the_default() {
        for (seed, expected) in [
            ("host", "host:7946"),
            ("host:80", "host:80"),
            ("10.0.0.1", "10.0.0.1:7946"),
            ("::1", "[::1]:7946"),
            ("[::1]:9", "[::1]:9"),
            ("host:http", "host:http:7946"),
        ] {
            assert_eq!(with_port(seed), expected);
        }
    }
}
