//! Builds the rustls configurations for an [`Identity`].
//!
//! All connections use TLS 1.3 with aws-lc-rs, and ALPN selects the protocol. Both sides present a certificate from
//! the cluster's CA. The exceptions are admission and unlocking, where the client has no usable certificate yet.
//!
//! The cipher is AES-128-GCM, or ChaCha20-Poly1305 if either side lacks the instructions for AES-GCM.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::client::{Resumption, WantsClientCert, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, ServerConfig, WantsVerifier};
use shoal_sys::cpu::{AesInstructions, aes_instructions};

use super::credentials::ServerVerifier;
use super::{Identity, IdentityError, SERVER_NAME, authority};

/// The ALPN name for gossip between nodes, over TCP.
pub const GOSSIP_ALPN: &[u8] = b"shoal-gossip/1";
/// The ALPN name for admission, on the gossip port.
pub const ADMIT_ALPN: &[u8] = b"shoal-admit/1";
/// The ALPN name for unlock requests from a locked manager, on the gossip port.
pub const UNLOCK_ALPN: &[u8] = b"shoal-unlock/1";
/// The ALPN name for the tunnel between nodes, over QUIC.
pub const TUNNEL_ALPN: &[u8] = b"shoal-tunnel/1";

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| provider_for(aes_instructions()));

/// Returns the program's crypto provider: aws-lc-rs, which prefers the cipher that is fastest on this machine.
pub fn provider() -> Arc<CryptoProvider> {
    PROVIDER.clone()
}

/// Returns `true` if ChaCha20 is faster than AES-GCM on a processor with these instructions.
fn prefers_chacha20(aes: AesInstructions) -> bool {
    aes != AesInstructions::Complete
}

fn provider_for(aes: AesInstructions) -> Arc<CryptoProvider> {
    // AES-128-GCM always stays in the list, because QUIC needs it for the first packets of a handshake.
    let mut cipher_suites =
        vec![aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256, aws_lc_rs::cipher_suite::TLS13_AES_256_GCM_SHA384];
    let position = if prefers_chacha20(aes) { 0 } else { cipher_suites.len() };
    cipher_suites.insert(position, aws_lc_rs::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256);

    Arc::new(CryptoProvider { cipher_suites, ..aws_lc_rs::default_provider() })
}

/// Returns the server name that every client requests.
pub fn server_name() -> ServerName<'static> {
    ServerName::try_from(SERVER_NAME).expect("the constant is a DNS name")
}

impl Identity {
    /// Returns the configuration for accepting gossip connections from cluster members.
    pub fn gossip_server(&self) -> Result<Arc<ServerConfig>, IdentityError> {
        self.mutual_server(GOSSIP_ALPN, aes_instructions())
    }

    /// Returns the configuration for opening gossip connections to cluster members.
    pub fn gossip_client(&self) -> Result<Arc<ClientConfig>, IdentityError> {
        self.mutual_client(GOSSIP_ALPN, aes_instructions())
    }

    /// Returns the configuration for accepting tunnels from cluster members.
    pub fn tunnel_server(&self) -> Result<Arc<ServerConfig>, IdentityError> {
        self.mutual_server(TUNNEL_ALPN, aes_instructions())
    }

    /// Returns the configuration for opening tunnels to cluster members.
    pub fn tunnel_client(&self) -> Result<Arc<ClientConfig>, IdentityError> {
        self.mutual_client(TUNNEL_ALPN, aes_instructions())
    }

    /// Returns the configuration for accepting joining nodes and locked managers, which present no certificate.
    pub(crate) fn admit_server(&self) -> Result<Arc<ServerConfig>, IdentityError> {
        let aes = aes_instructions();
        let config = server(aes)?.with_no_client_auth().with_cert_resolver(self.credentials.clone());
        Ok(Arc::new(finish_server(config, &[ADMIT_ALPN, UNLOCK_ALPN], aes)))
    }

    fn mutual_server(&self, alpn: &[u8], aes: AesInstructions) -> Result<Arc<ServerConfig>, IdentityError> {
        let builder = server(aes)?.with_client_cert_verifier(self.credentials.clone());
        let config = builder.with_cert_resolver(self.credentials.clone());
        Ok(Arc::new(finish_server(config, &[alpn], aes)))
    }

    fn mutual_client(&self, alpn: &[u8], aes: AesInstructions) -> Result<Arc<ClientConfig>, IdentityError> {
        let config = client(self.credentials.clone(), aes)?.with_client_cert_resolver(self.credentials.clone());
        Ok(finish_client(config, alpn))
    }
}

/// Decides whether a peer's certificate is acceptable. Possession of the private key is checked separately.
pub(super) trait Verifier: std::fmt::Debug + Send + Sync {
    /// Verifies `leaf`. `others` holds the remaining certificates that the peer sent.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error>;
}

/// Returns the configuration for a client that presents no certificate.
pub(super) fn anonymous_client(verifier: Arc<dyn Verifier>, alpn: &[u8]) -> Result<Arc<ClientConfig>, IdentityError> {
    Ok(finish_client(client(verifier, aes_instructions())?.with_no_client_auth(), alpn))
}

fn client(
    verifier: Arc<dyn Verifier>,
    aes: AesInstructions,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, IdentityError> {
    let builder =
        ClientConfig::builder_with_provider(provider_for(aes)).with_protocol_versions(&[&rustls::version::TLS13])?;
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(ServerVerifier(verifier))))
}

fn finish_client(mut config: ClientConfig, alpn: &[u8]) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Checks that `root` issued `leaf`. The check uses the start of the leaf's validity instead of the current time.
pub(super) fn check_issuer(leaf: &CertificateDer<'_>, root: &CertificateDer<'_>) -> Result<(), IdentityError> {
    let from = authority::validity(leaf).and_then(|(from, _)| u64::try_from(from).ok()).unwrap_or_default();
    let at = UnixTime::since_unix_epoch(Duration::from_secs(from + 1));
    let algorithms = provider().signature_verification_algorithms.all;

    let leaf = ParsedCertificate::try_from(leaf)?;
    Ok(verify_server_cert_signed_by_trust_anchor(&leaf, &roots(root)?, &[], at, algorithms)?)
}

/// Returns a root store that trusts only `ca`.
pub(super) fn roots(ca: &CertificateDer<'_>) -> Result<RootCertStore, IdentityError> {
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone().into_owned())?;
    Ok(roots)
}

fn server(aes: AesInstructions) -> Result<ConfigBuilder<ServerConfig, WantsVerifier>, IdentityError> {
    Ok(ServerConfig::builder_with_provider(provider_for(aes)).with_protocol_versions(&[&rustls::version::TLS13])?)
}

/// Applies the settings that all servers share.
///
/// Session tickets are disabled. Every connection must present its certificate again so that revocation takes effect,
/// and the server sends nothing before the client's first message.
fn finish_server(mut config: ServerConfig, alpn: &[&[u8]], aes: AesInstructions) -> ServerConfig {
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    config.send_tls13_tickets = 0;
    // The side that prefers ChaCha20 decides. A server with fast AES-GCM follows the client's order.
    config.ignore_client_order = prefers_chacha20(aes);
    config
}

#[cfg(test)]
mod tests;
