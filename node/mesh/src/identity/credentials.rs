//! The certificate that this node presents in TLS, and the peers that it accepts. Both follow intent at run time.
//!
//! If intent contains a certificate for a peer, the peer is accepted by its key, regardless of dates and issuer. So
//! are managers and the contacts from admission, because this node's copy of intent may lack both their certificates
//! and their root. Any other peer needs a currently valid certificate from a trusted root. See
//! `docs/internals/trust.md#certificates`.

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
use shoal_cluster::intent::trust::credentials::Trust;
use shoal_cluster::membership::member::Role;
use shoal_cluster::{NodeId, Views};

use super::{IdentityError, NodeKey, node_id_of, provider, tls};

/// The certificate resolver and verifier that rustls calls in every handshake.
#[derive(Debug)]
pub(super) struct Credentials {
    key: Arc<dyn SigningKey>,
    /// The members that the admitting manager listed.
    contacts: BTreeSet<NodeId>,
    current: Mutex<Current>,
}

#[derive(Clone, Debug)]
struct Current {
    /// The node's certificate and the root that issued it.
    chain: [CertificateDer<'static>; 2],
    roots: Arc<RootCertStore>,
    trust: Arc<Trust>,
    /// The nodes that are accepted by key even without a certificate in intent.
    known: Arc<BTreeSet<NodeId>>,
}

impl Credentials {
    /// Creates the credentials of a node that so far trusts only its own root and `contacts`.
    pub(super) fn new(
        key: &NodeKey,
        chain: [CertificateDer<'static>; 2],
        contacts: BTreeSet<NodeId>,
    ) -> Result<Self, IdentityError> {
        let roots = tls::roots(&chain[1])?;
        let key = provider().key_provider.load_private_key(key.pkcs8().into())?;
        let current = Current { chain, roots: roots.into(), trust: Arc::default(), known: contacts.clone().into() };
        Ok(Self { key, contacts, current: Mutex::new(current) })
    }

    /// Returns the node's current certificate and its root.
    pub(super) fn chain(&self) -> [CertificateDer<'static>; 2] {
        self.current.lock().chain.clone()
    }

    /// Replaces the certificate for all future handshakes.
    pub(super) fn set_chain(&self, chain: [CertificateDer<'static>; 2]) {
        self.current.lock().chain = chain;
    }

    /// Adopts the trust state from intent. The trusted roots stay the same while that state has no root.
    pub(super) fn trust(&self, trust: &Arc<Trust>) {
        let Some(root) = trust.root() else {
            self.current.lock().trust = Arc::clone(trust);
            return;
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(root.earlier.iter().chain([&root.certificate]).map(|root| root[..].into()));

        let mut current = self.current.lock();
        current.roots = roots.into();
        current.trust = Arc::clone(trust);
    }

    /// Accepts the keys of the contacts and managers that have not been removed.
    pub(super) fn accept_known(&self, views: &Views) {
        let managers = views.members.iter().filter(|member| member.meta.role == Role::Manager);
        let nodes = managers.map(|manager| manager.id).chain(self.contacts.iter().copied());

        let known = nodes.filter(|node| !views.removed.contains_key(node)).collect();
        self.current.lock().known = Arc::new(known);
    }

    fn check(&self, leaf: &CertificateDer<'_>, now: UnixTime) -> Result<(), Error> {
        let Current { roots, trust, known, .. } = self.current.lock().clone();
        let node = node_id_of(std::slice::from_ref(leaf));
        if node.is_some_and(|node| trust.certificate(&node).is_some() || known.contains(&node)) {
            return Ok(());
        }

        let algorithms = provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&ParsedCertificate::try_from(leaf)?, &roots, &[], now, algorithms)
    }

    /// Returns the first `count` certificates of the chain together with the signing key.
    fn certified_key(&self, count: usize) -> Option<Arc<CertifiedKey>> {
        Some(Arc::new(CertifiedKey::new(self.chain()[..count].to_vec(), Arc::clone(&self.key))))
    }
}

impl ResolvesServerCert for Credentials {
    /// Also sends the root to a joining node, which knows only the root's fingerprint.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let joins = hello.alpn().is_some_and(|mut names| names.any(|name| name == tls::ADMIT_ALPN));
        self.certified_key(if joins { 2 } else { 1 })
    }
}

impl ResolvesClientCert for Credentials {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.certified_key(1)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Generates the handshake signature checks that the client and server verifiers share.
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

/// Adapts a [`tls::Verifier`] to the server certificate verifier of rustls.
#[derive(Debug)]
pub(super) struct ServerVerifier(pub(super) Arc<dyn tls::Verifier>);

impl ServerCertVerifier for ServerVerifier {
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

#[cfg(test)]
mod tests {
    use shoal_cluster::membership::member::{Member, NodeMeta};
    use shoal_cluster::name::Name;
    use shoal_cluster::{Cluster, Config, Instant, Now};

    use super::*;
    use crate::identity::Identity;

    fn new_cluster() -> Identity {
        let data = tempfile::tempdir().expect("tempdir");
        Identity::create_cluster(data.path(), "one", Default::default()).expect("creates a cluster")
    }

    /// Returns the views of a new cluster. They have a root, and a certificate only for the node itself.
    fn views(identity: &Identity) -> Views {
        let meta = NodeMeta::new(Name::new("one").expect("a name"), ([192, 0, 2, 1], 7946).into(), Role::Manager);
        let config = Config::new(identity.ca_fingerprint(), 1, meta, Vec::new(), identity.signer().expect("a signer"));
        let now = Now { mono: Instant::default(), wall_ms: UnixTime::now().as_secs() * 1_000 };

        let mut core = Cluster::restore(identity.node_id(), config, [1; 32], now, std::iter::empty()).expect("starts");
        assert!(core.views().trust.root().is_some());
        core.views().clone()
    }

    fn accepts(credentials: &Credentials, views: &Views, peer: &Identity) -> bool {
        credentials.trust(&views.trust);
        credentials.accept_known(views);
        credentials.check(&peer.leaf(), UnixTime::now()).is_ok()
    }

    #[test]
    fn contact_with_unknown_root_is_accepted_until_removed() {
        let own = new_cluster();
        let contact = new_cluster();
        let mut views = views(&own);
        let credentials = Credentials::new(own.key(), own.credentials.chain(), [contact.node_id()].into());
        let credentials = credentials.expect("the key is valid");
        assert!(accepts(&credentials, &views, &contact));

        views.removed.insert(contact.node_id(), own.node_id());
        assert!(!accepts(&credentials, &views, &contact));
    }

    #[test]
    fn member_with_unknown_root_is_accepted_only_as_manager() {
        let own = new_cluster();
        let peer = new_cluster();
        let mut views = views(&own);

        views.members.push(Member { id: peer.node_id(), ..views.members[0].clone() });
        assert!(accepts(&own.credentials, &views, &peer));

        Arc::make_mut(&mut views.members[1].meta).role = Role::Worker;
        assert!(!accepts(&own.credentials, &views, &peer));
    }
}
