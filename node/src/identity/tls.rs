//! TLS as shoal speaks it: version 1.3, aws-lc-rs, both sides with a leaf of this shoal's CA, distinguished by ALPN.
//!
//! Input: an [`Identity`]. Output: configurations for rustls. The one exception from mutual TLS is admission, where
//! the joiner has no certificate yet and knows the CA only by its fingerprint.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::client::{Resumption, WantsClientCert, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, ServerConfig};

use super::credentials::OfServers;
use super::{Identity, IdentityError, SERVER_NAME, authority};

/// ALPN of gossip between nodes, over TCP.
pub const GOSSIP_ALPN: &[u8] = b"shoal-gossip/1";
/// ALPN of admission, over TCP on the same port.
pub const ADMIT_ALPN: &[u8] = b"shoal-admit/1";
/// ALPN by which a locked manager asks another for its keys, over TCP on the same port.
pub const UNLOCK_ALPN: &[u8] = b"shoal-unlock/1";
/// ALPN of the tunnel between nodes, over QUIC.
pub const TUNNEL_ALPN: &[u8] = b"shoal-tunnel/1";

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let suites = [aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256, aws_lc_rs::cipher_suite::TLS13_AES_256_GCM_SHA384];
    let chacha = aws_lc_rs::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256;
    Arc::new(CryptoProvider {
        cipher_suites: suites.into_iter().chain([chacha]).collect(),
        ..aws_lc_rs::default_provider()
    })
});

/// Returns the one crypto provider of this program: aws-lc-rs, AES-128-GCM first, because it is the fastest here.
pub fn provider() -> Arc<CryptoProvider> {
    PROVIDER.clone()
}

/// Returns the server name that every client of shoal asks for.
pub fn server_name() -> ServerName<'static> {
    ServerName::try_from(SERVER_NAME).expect("the constant is a DNS name")
}

impl Identity {
    /// Returns the configuration to accept gossip: only nodes of this shoal.
    pub fn gossip_server(&self) -> Result<Arc<ServerConfig>, IdentityError> {
        self.mutual_server(GOSSIP_ALPN)
    }

    /// Returns the configuration to dial gossip: only nodes of this shoal.
    pub fn gossip_client(&self) -> Result<Arc<ClientConfig>, IdentityError> {
        self.mutual_client(GOSSIP_ALPN)
    }

    /// Returns the configuration to accept tunnels: only nodes of this shoal.
    pub fn tunnel_server(&self) -> Result<Arc<ServerConfig>, IdentityError> {
        self.mutual_server(TUNNEL_ALPN)
    }

    /// Returns the configuration to dial tunnels: only nodes of this shoal.
    pub fn tunnel_client(&self) -> Result<Arc<ClientConfig>, IdentityError> {
        self.mutual_client(TUNNEL_ALPN)
    }

    /// Returns the configuration to accept joiners and locked managers, who show no certificate.
    pub(crate) fn admit_server(&self) -> Result<Arc<ServerConfig>, IdentityError> {
        let builder =
            ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13])?;
        let config = builder.with_no_client_auth().with_cert_resolver(self.credentials.clone());
        Ok(Arc::new(settled(config, &[ADMIT_ALPN, UNLOCK_ALPN])))
    }

    fn mutual_server(&self, alpn: &[u8]) -> Result<Arc<ServerConfig>, IdentityError> {
        let builder =
            ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13])?;
        let config =
            builder.with_client_cert_verifier(self.credentials.clone()).with_cert_resolver(self.credentials.clone());
        Ok(Arc::new(settled(config, &[alpn])))
    }

    fn mutual_client(&self, alpn: &[u8]) -> Result<Arc<ClientConfig>, IdentityError> {
        let config = client(self.credentials.clone())?.with_client_cert_resolver(self.credentials.clone());
        Ok(asking(config, alpn))
    }
}

/// Decides whether the other side's certificate will do. That it has the key is checked apart.
pub(super) trait Verifier: std::fmt::Debug + Send + Sync {
    /// Refuses a leaf, which came with these other certificates.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error>;
}

/// Returns the configuration of a client that shows no certificate.
pub(super) fn nameless_client(verifier: Arc<dyn Verifier>, alpn: &[u8]) -> Result<Arc<ClientConfig>, IdentityError> {
    Ok(asking(client(verifier)?.with_no_client_auth(), alpn))
}

fn client(verifier: Arc<dyn Verifier>) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, IdentityError> {
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13])?;
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(OfServers(verifier))))
}

fn asking(mut config: ClientConfig, alpn: &[u8]) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Refuses a leaf that TLS would not have taken for one of this root when it began to be valid.
pub(super) fn check_issuer(leaf: &CertificateDer<'_>, root: &CertificateDer<'_>) -> Result<(), IdentityError> {
    let from = authority::validity(leaf).and_then(|(from, _)| u64::try_from(from).ok()).unwrap_or_default();
    let (at, algorithms) =
        (UnixTime::since_unix_epoch(Duration::from_secs(from + 1)), provider().signature_verification_algorithms);
    Ok(verify_server_cert_signed_by_trust_anchor(
        &ParsedCertificate::try_from(leaf)?,
        &roots(root)?,
        &[],
        at,
        algorithms.all,
    )?)
}

/// Returns a store that trusts this one CA.
pub(super) fn roots(ca: &CertificateDer<'_>) -> Result<RootCertStore, IdentityError> {
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone().into_owned())?;
    Ok(roots)
}

/// Sets what all servers share. No session tickets: every connection shows its certificate again, which a revocation
/// needs, and nothing is sent to a client before its first message.
fn settled(mut config: ServerConfig, alpn: &[&[u8]]) -> ServerConfig {
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    config.send_tls13_tickets = 0;
    config
}
