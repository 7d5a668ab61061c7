//! Credentials: the certificate that this node shows in TLS, and whose it takes. Both follow intent while it runs.
//!
//! A peer is let in by its key if intent has a certificate for it, whatever the date and the root; any other needs one
//! that is valid now, by a root that is trusted. See `docs/protocol.md#certificates`.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible, RootCertStore, SignatureScheme};
use shoal_cluster::NodeId;
use shoal_cluster::intent::trust::credentials::Trust;

use super::{IdentityError, NodeKey, node_id_of, provider, tls};

/// What TLS asks for in every handshake.
#[derive(Debug)]
pub(super) struct Credentials {
    key: Arc<dyn SigningKey>,
    present: Mutex<Present>,
}

#[derive(Clone, Debug)]
struct Present {
    /// The node's certificate, and the root that issued it.
    chain: [CertificateDer<'static>; 2],
    roots: Arc<RootCertStore>,
    trust: Arc<Trust>,
    /// Whose keys are let in until intent has come.
    contacts: Arc<BTreeSet<NodeId>>,
}

impl Credentials {
    /// Makes those of a node that knows nothing but its own root, and these members.
    pub(super) fn new(
        key: &NodeKey,
        chain: [CertificateDer<'static>; 2],
        contacts: BTreeSet<NodeId>,
    ) -> Result<Self, IdentityError> {
        let (roots, key) = (tls::roots(&chain[1])?, provider().key_provider.load_private_key(key.pkcs8().into())?);
        let present = Present { chain, roots: roots.into(), trust: Arc::default(), contacts: contacts.into() };
        Ok(Self { key, present: Mutex::new(present) })
    }

    /// Returns the certificate that is shown, and its root.
    pub(super) fn chain(&self) -> [CertificateDer<'static>; 2] {
        self.present.lock().chain.clone()
    }

    /// Shows another certificate from the next handshake on.
    pub(super) fn show(&self, chain: [CertificateDer<'static>; 2]) {
        self.present.lock().chain = chain;
    }

    /// Takes whom intent trusts, once it has a root.
    pub(super) fn trust(&self, trust: &Arc<Trust>) {
        let Some(root) = trust.root() else { return };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(root.earlier.iter().chain([&root.certificate]).map(|root| root[..].into()));
        let mut present = self.present.lock();
        (present.roots, present.trust, present.contacts) = (roots.into(), Arc::clone(trust), Arc::default());
    }

    fn check(&self, leaf: &CertificateDer<'_>, now: UnixTime) -> Result<(), Error> {
        let Present { roots, trust, contacts, .. } = self.present.lock().clone();
        let node = node_id_of(std::slice::from_ref(leaf));
        if node.is_some_and(|node| trust.certificate(&node).is_some() || contacts.contains(&node)) {
            return Ok(());
        }
        let algorithms = provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&ParsedCertificate::try_from(leaf)?, &roots, &[], now, algorithms)
    }

    /// Returns so many certificates of the chain, with the key.
    fn shown(&self, count: usize) -> Option<Arc<CertifiedKey>> {
        Some(Arc::new(CertifiedKey::new(self.chain()[..count].to_vec(), Arc::clone(&self.key))))
    }
}

impl ResolvesServerCert for Credentials {
    /// A joiner knows the root only by its fingerprint, so it is shown, too.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let joins = hello.alpn().is_some_and(|mut names| names.any(|name| name == tls::ADMIT_ALPN));
        self.shown(1 + usize::from(joins))
    }
}

impl ResolvesClientCert for Credentials {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.shown(1)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Writes the methods by which a verifier of either side checks that a peer has the key of its certificate.
macro_rules! checks_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signed, &provider().signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }
    };
}

impl ClientCertVerifier for Credentials {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(leaf, now).map(|()| ClientCertVerified::assertion())
    }

    checks_signatures!();
}

impl tls::Verifier for Credentials {
    fn verify(&self, leaf: &CertificateDer<'_>, _: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        self.check(leaf, now)
    }
}

/// Makes rustls ask one of our verifiers about servers.
#[derive(Debug)]
pub(super) struct OfServers(pub(super) Arc<dyn tls::Verifier>);

impl ServerCertVerifier for OfServers {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.0.verify(leaf, others, now).map(|()| ServerCertVerified::assertion())
    }

    checks_signatures!();
}
