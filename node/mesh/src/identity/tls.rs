//! Builds the rustls configurations for an [`Identity`].
//!
//! All connections use TLS 1.3 with aws-lc-rs, and ALPN selects the protocol. Both sides present a certificate from
//! the cluster's CA. The exceptions are admission and unlocking, where the client has no usable certificate yet.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::client::{Resumption, WantsClientCert, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, ServerConfig};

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

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let cipher_suites = vec![
        aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256,
        aws_lc_rs::cipher_suite::TLS13_AES_256_GCM_SHA384,
        aws_lc_rs::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    Arc::new(CryptoProvider { cipher_suites, ..aws_lc_rs::default_provider() })
});

/// Returns the program's crypto provider: aws-lc-rs, with AES-128-GCM preferred because it is the fastest suite.
pub fn provider() -> Arc<CryptoProvider> {
    PROVIDER.clone()
}

/// Returns the server name that every client requests.
pub fn server_name() -> ServerName<'static> {
    ServerName::try_from(SERVER_NAME).expect("the constant is a DNS name")
}

impl Identity {
    /// Returns the configuration for accepting gossip connections from cluster members.
    pub fn gossip_server(&self) -> Result<Arc<ServerConfig>, IdentityError> {
        self.mutual_server(GOSSIP_ALPN)
    }

    /// Returns the configuration for opening gossip connections to cluster members.
    pub fn gossip_client(&self) -> Result<Arc<ClientConfig>, IdentityError> {
        self.mutual_client(GOSSIP_ALPN)
    }

    /// Returns the configuration for accepting tunnels from cluster members.
    pub fn tunnel_server(&self) -> Result<Arc<ServerConfig>, IdentityError> {
        self.mutual_server(TUNNEL_ALPN)
    }

    /// Returns the configuration for opening tunnels to cluster members.
    pub fn tunnel_client(&self) -> Result<Arc<ClientConfig>, IdentityError> {
        self.mutual_client(TUNNEL_ALPN)
    }

    /// Returns the configuration for accepting joining nodes and locked managers, which present no certificate.
    pub(crate) fn admit_server(&self) -> Result<Arc<ServerConfig>, IdentityError> {
        let builder =
            ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13])?;
        let config = builder.with_no_client_auth().with_cert_resolver(self.credentials.clone());
        Ok(Arc::new(finish_server(config, &[ADMIT_ALPN, UNLOCK_ALPN])))
    }

    fn mutual_server(&self, alpn: &[u8]) -> Result<Arc<ServerConfig>, IdentityError> {
        let builder =
            ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13])?;
        let config =
            builder.with_client_cert_verifier(self.credentials.clone()).with_cert_resolver(self.credentials.clone());
        Ok(Arc::new(finish_server(config, &[alpn])))
    }

    fn mutual_client(&self, alpn: &[u8]) -> Result<Arc<ClientConfig>, IdentityError> {
        let config = client(self.credentials.clone())?.with_client_cert_resolver(self.credentials.clone());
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
    Ok(finish_client(client(verifier)?.with_no_client_auth(), alpn))
}

fn client(verifier: Arc<dyn Verifier>) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, IdentityError> {
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13])?;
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

/// Applies the settings that all servers share.
///
/// Session tickets are disabled. Every connection must present its certificate again so that revocation takes effect,
/// and the server sends nothing before the client's first message.
fn finish_server(mut config: ServerConfig, alpn: &[&[u8]]) -> ServerConfig {
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    config.send_tls13_tickets = 0;
    config
}
