//! Decides which TLS servers to trust, and which client certificate to present.
//!
//! rustls's own verifier is stricter than Docker's in one common case. `openssl req -x509` marks a certificate as a
//! CA, and rustls never accepts a CA certificate from a server. Here, as in Docker, a server may present a certificate
//! that is itself trusted.

use std::{path::PathBuf, sync::Arc};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        ResolvesClientCert,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
    sign::CertifiedKey,
};
use x509_parser::parse_x509_certificate;

use super::{
    certificates::{Certificates, read_identity, read_trusted},
    error::RegistryError,
    insecure::Unverified,
};

/// The files for a TLS connection to a server other than a registry, which is trusted by the same rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificates to trust in addition to the system's CAs.
    pub ca: Option<PathBuf>,
    /// The client certificate and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// Whether the server may present any certificate.
    pub skip_verify: bool,
}

impl TlsFiles {
    /// Returns the settings that trust these certificates in addition to the system's CAs.
    pub fn trusting(trusted: Vec<CertificateDer<'static>>) -> ClientConfig {
        config(&system_certificates(), Certificates { trusted, ..Certificates::default() }, None)
    }

    /// Reads the files, and returns the settings for the server at `host:port`.
    ///
    /// # Errors
    /// Names a file that cannot be used.
    pub fn client_config(&self, address: &str) -> Result<ClientConfig, String> {
        let describe = |error| match error {
            RegistryError::Certificates { path, reason } => format!("cannot use {}: {reason}", path.display()),
            other => other.to_string(),
        };

        let mut certificates = Certificates::default();
        if let Some(ca) = &self.ca {
            certificates.trusted = read_trusted(ca).map_err(describe)?;
        }
        if let Some((certificate, key)) = &self.identity {
            std::fs::metadata(key).map_err(|error| format!("cannot use {}: {error}", key.display()))?;
            certificates.identities.push(Arc::new(read_identity(certificate, key).map_err(describe)?));
        }

        let unverified = self.skip_verify.then(|| Unverified(vec![address.to_owned()]));
        let mut config = config(&system_certificates(), certificates, unverified);
        config.alpn_protocols.clear();
        Ok(config)
    }
}

/// Loads the system's CA certificates. A machine without any can still use insecure registries and `certs.d`.
pub(super) fn system_certificates() -> Vec<CertificateDer<'static>> {
    let loaded = rustls_native_certs::load_native_certs();
    for error in loaded.errors {
        tracing::warn!(%error, "cannot load some of the system's CA certificates");
    }
    loaded.certs
}

/// Returns the TLS settings for a registry. They also apply to its token service and to the targets of its redirects.
pub(super) fn config(
    system: &[CertificateDer<'static>],
    certificates: Certificates,
    unverified: Option<Unverified>,
) -> ClientConfig {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let mut trusted = certificates.trusted;
    trusted.extend_from_slice(system);
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.iter().cloned());
    let verifier = Verifier { trusted, roots, unverified, algorithms: provider.signature_verification_algorithms };

    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the default provider supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_cert_resolver(Arc::new(Identities(certificates.identities)));
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    config
}

#[derive(Debug)]
struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    /// The same certificates as trust anchors.
    roots: RootCertStore,
    /// The servers whose certificates are not checked. `None` unless the registry is insecure.
    unverified: Option<Unverified>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Returns `true` for a certificate that rustls cannot parse, such as a version 1 certificate. Only an unverified
    /// server gets this far with such a certificate, and its handshake signature would prove nothing.
    fn skips_signature(&self, certificate: &CertificateDer<'_>) -> bool {
        self.unverified.is_some() && ParsedCertificate::try_from(certificate).is_err()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.unverified.as_ref().is_some_and(|unverified| unverified.contains(&name.to_str())) {
            return Ok(ServerCertVerified::assertion());
        }

        let parsed = ParsedCertificate::try_from(certificate)?;
        if self.trusted.iter().any(|trusted| trusted.as_ref() == certificate.as_ref()) {
            check_trusted_certificate(certificate, now)?;
        } else {
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)
                .map_err(|error| clarify(error, certificate))?;
        }

        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.skips_signature(certificate) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.skips_signature(certificate) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Checks the validity period and the purpose of a certificate that needs no issuer because it is trusted directly.
fn check_trusted_certificate(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, certificate) = parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = now.as_secs().cast_signed();
    if now < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }

    match certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)? {
        Some(usage) if !usage.value.any && !usage.value.server_auth => Err(CertificateError::InvalidPurpose),
        Some(_) | None => Ok(()),
    }
}

/// Reports an untrusted self-signed certificate as such. rustls would only complain that it is a CA certificate.
fn clarify(error: Error, certificate: &[u8]) -> Error {
    let is_self_issued = parse_x509_certificate(certificate)
        .is_ok_and(|(_, certificate)| certificate.issuer().as_raw() == certificate.subject().as_raw());
    match error {
        Error::InvalidCertificate(CertificateError::Other(_)) if is_self_issued => {
            CertificateError::UnknownIssuer.into()
        }
        error => error,
    }
}

/// The client certificates for a registry.
#[derive(Debug)]
struct Identities(Vec<Arc<CertifiedKey>>);

impl ResolvesClientCert for Identities {
    /// Returns the first certificate from an issuer that the server accepts, or from any issuer if it names none.
    fn resolve(&self, issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let has_accepted_issuer = |certificate: &CertificateDer<'_>| {
            parse_x509_certificate(certificate)
                .is_ok_and(|(_, parsed)| issuers.iter().any(|issuer| **issuer == *parsed.issuer().as_raw()))
        };

        let mut usable = self.0.iter().filter(|identity| identity.key.choose_scheme(schemes).is_some());
        usable.find(|identity| issuers.is_empty() || identity.cert.iter().any(has_accepted_issuer)).cloned()
    }

    fn has_certs(&self) -> bool {
        !self.0.is_empty()
    }
}

#[cfg(test)]
mod tests;
