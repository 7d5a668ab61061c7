//! The client side of admission.
//!
//! The joining node connects to a seed, verifies that the seed belongs to the token's cluster, sends its request and
//! checks the response. Every error indicates whether a retry can succeed.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_rustls::TlsConnector;
use futures_rustls::client::TlsStream;
use libp2p::tcp::tokio::TcpStream;
use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::time::{sleep, timeout};
use tracing::info;

use super::{
    ANSWER_BYTES_MAX, AdmissionRequest, AdmissionResponse, Admitted, Certified, ReadError, Refusal, STEP_TIMEOUT,
    VERSION, read_value, write_value,
};
use crate::identity::{ADMIT_ALPN, IdentityError, NodeKey, Token, fingerprint, node_id_of, server_name, short, tls};
use shoal_api::timestamp::now_ms;

/// The default port for gossip and admission.
pub const DEFAULT_PORT: u16 = 7946;
const BACKOFF_FIRST: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The reason why joining through a seed failed. Neither side has stored anything.
///
/// `seed` is always the address as the user wrote it.
#[derive(Debug, thiserror::Error)]
pub enum AdmissionError {
    #[error("cannot resolve the seed {seed}: {source}")]
    Resolve { seed: String, source: io::Error },
    /// The connection could not be established, or it broke.
    #[error("cannot reach the seed {seed}: {source}")]
    Unreachable { seed: String, source: io::Error },
    #[error("the seed {seed} did not respond in time")]
    Timeout { seed: String },
    /// The TLS handshake failed for a reason other than an unexpected CA.
    #[error("the server at {seed} is not a shoal node that accepts joins: {reason}")]
    NotAShoal { seed: String, reason: String },
    #[error(
        "the seed {seed} belongs to another cluster, or its CA was rotated (its CA is {found}, but the token is for CA {expected}); check the address and the token"
    )]
    OtherCluster {
        seed: String,
        /// The short fingerprint of the seed's CA.
        found: String,
        /// The short fingerprint in the token.
        expected: String,
    },
    #[error("the seed {seed} refused this node: {refusal}")]
    Refused { seed: String, refusal: Refusal },
    #[error("the seed {seed} runs a release that is too old for this one; upgrade the cluster first")]
    EarlierRelease { seed: String },
    #[error("the response from the seed {seed} cannot be parsed; use the same version of shoal on all nodes")]
    InvalidResponse { seed: String },
    /// This node could not build its request.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("no seed was given; specify a manager with --seed HOST:PORT")]
    NoSeed,
}

impl AdmissionError {
    /// Returns `true` if a retry with the same seed cannot succeed.
    pub fn is_definite(&self) -> bool {
        match self {
            Self::Refused { refusal, .. } => refusal.is_definite(),
            Self::OtherCluster { .. } | Self::EarlierRelease { .. } | Self::Identity(_) | Self::NoSeed => true,
            Self::Resolve { .. } | Self::Unreachable { .. } | Self::Timeout { .. } => false,
            Self::NotAShoal { .. } | Self::InvalidResponse { .. } => false,
        }
    }
}

/// Tries the seeds in turn, with exponential backoff between rounds, until a seed admits this node.
///
/// Calls `on_failure` for every failed attempt. Gives up only if every seed in a round fails permanently, and then
/// returns the last seed's error.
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
        if all_definite && let Some(error) = last_error {
            return Err(error);
        }

        sleep(pause).await;
        pause = (pause * 2).min(BACKOFF_MAX);
    }
}

/// Asks one seed (`host:port` or `host`) to admit the node that holds `key`. Every step has a timeout.
pub async fn join(seed: &str, token: &Token, key: &NodeKey, name: &str) -> Result<Admitted, AdmissionError> {
    join_at(seed, token, key, name, now_ms(), VERSION).await
}

/// Like [`join`], but with an explicit wall-clock time and protocol version.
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
    let timed_out = |_| AdmissionError::Timeout { seed: seed.to_owned() };

    let writing = write_value(&mut stream, version, &request);
    timeout(STEP_TIMEOUT, writing).await.map_err(timed_out)?.map_err(unreachable)?;

    let reading = read_value::<AdmissionResponse, ANSWER_BYTES_MAX>(&mut stream);
    match timeout(STEP_TIMEOUT, reading).await.map_err(timed_out)? {
        Ok((AdmissionResponse::Certified(certified), _)) => {
            let Certified { leaf, ca, root, members } = *certified;
            info!(%address, node = %key.node_id(), "admitted to the cluster");
            let roots = if root == ca { Vec::new() } else { vec![root.into()] };
            Ok(Admitted { leaf: leaf.into(), ca: ca.into(), roots, members })
        }
        Ok((AdmissionResponse::Refused(refusal), _)) => Err(AdmissionError::Refused { seed: seed.to_owned(), refusal }),
        Err(ReadError::Version(_)) => Err(AdmissionError::EarlierRelease { seed: seed.to_owned() }),
        Ok((AdmissionResponse::Unused, _)) | Err(ReadError::Unreadable) => {
            Err(AdmissionError::InvalidResponse { seed: seed.to_owned() })
        }
        Err(ReadError::Io(source)) => Err(unreachable(source)),
    }
}

/// Opens a TLS connection to the first of the seed's addresses that accepts a TCP connection.
pub async fn connect(seed: &str, token: &Token) -> Result<(TlsStream<TcpStream>, SocketAddr), AdmissionError> {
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
    let config = tls::anonymous_client(pinned.clone(), ADMIT_ALPN)?;
    let connecting = TlsConnector::from(config).connect(server_name(), TcpStream(socket));
    let error = match timeout(STEP_TIMEOUT, connecting).await {
        Ok(Ok(stream)) => return Ok(stream),
        Ok(Err(error)) => error,
        Err(_) => return Err(AdmissionError::Timeout { seed: seed.to_owned() }),
    };

    let found = pinned.found.lock().map_or_default(|found| *found);
    Err(match found {
        Some(found) => AdmissionError::OtherCluster {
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

/// Appends the default port to a seed that has no port.
fn with_port(seed: &str) -> String {
    if let Ok(address) = seed.parse::<IpAddr>() {
        return SocketAddr::new(address, DEFAULT_PORT).to_string();
    }
    match seed.rsplit_once(':') {
        Some((_, port)) if port.parse::<u16>().is_ok() => seed.to_owned(),
        Some(_) | None => format!("{seed}:{DEFAULT_PORT}"),
    }
}

/// A verifier that trusts only the CA with the token's fingerprint. It records any other CA that the seed presents.
#[derive(Debug)]
struct PinnedCa {
    expected: [u8; 32],
    found: Mutex<Option<[u8; 32]>>,
}

impl tls::Verifier for PinnedCa {
    /// Ignores the current time, so that a node with a wrong clock receives the seed's more helpful clock error.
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
        if is_node && tls::check_issuer(leaf, ca).is_ok() { Ok(()) } else { Err(CertificateError::BadSignature.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_without_port_gets_default() {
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
