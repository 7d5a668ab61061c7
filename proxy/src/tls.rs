//! Chooses the certificate for each TLS connection.

use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;

use parking_lot::RwLock;
use rcgen::{CertificateParams, CustomExtension, DistinguishedName, DnType, KeyPair};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::{Ticketer, default_provider, sign};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::credentials::{Certificate, Credentials};

pub(crate) const ALPN_HTTP2: &[u8] = b"h2";
/// The protocol of TLS-ALPN-01 challenges (RFC 8737).
pub(crate) const ALPN_ACME: &[u8] = b"acme-tls/1";

type Failure = Box<dyn Error + Send + Sync>;

/// The current certificates.
#[derive(Debug)]
pub(crate) struct Keys {
    loaded: RwLock<Loaded>,
    /// The self-signed certificate for all other names. It lets a client read the proxy's error message.
    fallback: Arc<CertifiedKey>,
}

#[derive(Debug, Default)]
struct Loaded {
    by_name: HashMap<String, Arc<CertifiedKey>>,
    /// The wildcard certificates, by the name that follows `*.`.
    by_parent: HashMap<String, Arc<CertifiedKey>>,
    challenges: HashMap<String, Arc<CertifiedKey>>,
    thumbprint: Option<String>,
}

impl Keys {
    pub(crate) fn new() -> Result<Self, Failure> {
        let mut params = CertificateParams::new(["default.invalid".to_owned()])?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "shoal default certificate");
        Ok(Self { loaded: RwLock::default(), fallback: self_signed(&params)? })
    }

    /// Replaces all certificates. Returns a message for each certificate that cannot be used.
    pub(crate) fn load(&self, credentials: &Credentials) -> Vec<String> {
        let mut loaded = Loaded { thumbprint: credentials.account_thumbprints.first().cloned(), ..Loaded::default() };
        let mut errors = Vec::new();

        for certificate in &credentials.certificates {
            match parse(certificate) {
                Ok(key) => loaded.add(&certificate.names, &key),
                Err(error) => {
                    errors.push(format!("cannot use the certificate for {}: {error}", certificate.names.join(", ")));
                }
            }
        }
        for (host, digest) in &credentials.alpn_challenges {
            match challenge(host, digest) {
                Ok(key) => drop(loaded.challenges.insert(host.clone(), key)),
                Err(error) => errors.push(format!("cannot answer the TLS-ALPN-01 challenge for {host}: {error}")),
            }
        }

        *self.loaded.write() = loaded;
        errors
    }

    pub(crate) fn thumbprint(&self) -> Option<String> {
        self.loaded.read().thumbprint.clone()
    }

    /// Returns `true` if a connection for `server_name` has a certificate that is not the certificate of `host`.
    pub(crate) fn is_misdirected(&self, server_name: &str, host: &str) -> bool {
        let loaded = self.loaded.read();
        loaded.find(server_name).is_some_and(|used| loaded.find(host).is_none_or(|own| !Arc::ptr_eq(own, used)))
    }
}

impl Loaded {
    fn add(&mut self, names: &[String], key: &Arc<CertifiedKey>) {
        for name in names {
            let entry = match name.strip_prefix("*.") {
                Some(parent) => self.by_parent.entry(parent.to_owned()),
                None => self.by_name.entry(name.clone()),
            };
            entry.or_insert_with(|| Arc::clone(key));
        }
    }

    fn find(&self, host: &str) -> Option<&Arc<CertifiedKey>> {
        self.by_name.get(host).or_else(|| self.by_parent.get(host.split_once('.')?.1))
    }
}

impl ResolvesServerCert for Keys {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let loaded = self.loaded.read();
        let name = hello.server_name().unwrap_or_default().trim_end_matches('.');

        if hello.alpn().is_some_and(|protocols| protocols.eq([ALPN_ACME])) {
            return loaded.challenges.get(name).cloned();
        }
        Some(Arc::clone(loaded.find(name).unwrap_or(&self.fallback)))
    }
}

pub(crate) fn server_config(keys: Arc<Keys>) -> Result<ServerConfig, Failure> {
    let builder = ServerConfig::builder_with_provider(Arc::new(default_provider()));
    let mut config = builder.with_safe_default_protocol_versions()?.with_no_client_auth().with_cert_resolver(keys);

    config.alpn_protocols = [ALPN_HTTP2, b"http/1.1", b"http/1.0", ALPN_ACME].map(<[u8]>::to_vec).into();
    config.ticketer = Ticketer::new()?;
    Ok(config)
}

fn parse(certificate: &Certificate) -> Result<Arc<CertifiedKey>, Failure> {
    let chain = CertificateDer::pem_slice_iter(certificate.chain_pem.as_bytes()).collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(certificate.key_pem.as_bytes())?;
    Ok(Arc::new(CertifiedKey::from_der(chain, key, &default_provider())?))
}

fn challenge(host: &str, digest: &[u8; 32]) -> Result<Arc<CertifiedKey>, Failure> {
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.custom_extensions.push(CustomExtension::new_acme_identifier(digest));
    self_signed(&params)
}

fn self_signed(params: &CertificateParams) -> Result<Arc<CertifiedKey>, Failure> {
    let key = KeyPair::generate()?;
    let chain = vec![params.self_signed(&key)?.der().clone()];
    let signer = sign::any_supported_type(&PrivateKeyDer::Pkcs8(key.serialize_der().into()))?;
    Ok(Arc::new(CertifiedKey::new(chain, signer)))
}
