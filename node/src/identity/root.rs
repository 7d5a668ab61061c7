//! Roots that take the place of the first: made here, given by an operator, or signed by a CA outside.
//!
//! Input: PEM. Output: a certificate and a key that were seen to issue what nodes accept, or why they will not do.

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use shoal_cluster::TrustCommand;
use shoal_cluster::signer::vault::Plain;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{IdentityError, NodeKey, Role, authority, tls};

/// Bytes of a root's certificate; those with RSA keys of 8,192 bits have a third of it.
const CERTIFICATE_BYTES_MAX: usize = 6 << 10;

/// A root with its key.
#[derive(Clone, Debug)]
pub struct NewRoot {
    certificate: Vec<u8>,
    key: Plain,
}

/// Why a certificate and a key cannot be the root.
#[derive(Debug, thiserror::Error)]
pub enum RootError {
    /// No certificate can be read.
    #[error("the CA's certificate is none: expected PEM with -----BEGIN CERTIFICATE-----, of 6 KiB at most")]
    NoCertificate,
    /// No key can be read.
    #[error(
        "the CA's key is none: expected RSA of 2,048 bits or more, ECDSA or ed25519, in PEM without a password (`openssl \
         pkey -in FILE` takes that off)"
    )]
    NoKey,
    /// They do not belong together.
    #[error(
        "the key is not that of the CA's certificate; without a key, the certificate must be for the last `shoal ca request`"
    )]
    OtherKey,
    /// It may not sign.
    #[error(
        "the certificate is not that of a CA: it needs basicConstraints CA:TRUE and, if it has a keyUsage, keyCertSign"
    )]
    NoCa,
    /// Its time is over, or has not come.
    #[error("the CA's certificate is not valid now: it is from {from} until {until}")]
    Dated {
        /// When it begins.
        from: String,
        /// When it ends.
        until: String,
    },
    /// What it issues is not accepted.
    #[error(
        "nodes would refuse what this CA issues ({0}): it must be allowed the name node.shoal.internal, and any subject"
    )]
    Refused(String),
}

impl NewRoot {
    /// Makes one that signs itself.
    pub fn generate() -> Result<Self, IdentityError> {
        let (certificate, key) = authority::found_root(Default::default())?;
        Ok(Self { certificate: certificate.to_vec(), key: Plain(key.serialize_der()) })
    }

    /// Makes a key, and the request in PEM by which a CA outside makes it an intermediate. Of all kinds of keys, most
    /// CAs sign this one.
    pub fn request() -> Result<(String, Plain), IdentityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        Ok((authority::root_params(&key).serialize_request(&key)?.pem()?, Plain(key.serialize_der())))
    }

    /// Reads a key in PEM.
    pub fn read_key(pem: &str) -> Result<Plain, RootError> {
        let der = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| RootError::NoKey)?;
        KeyPair::try_from(&der).map(|key| Plain(key.serialize_der())).map_err(|_| RootError::NoKey)
    }

    /// Takes of a chain in PEM the certificate with this key. Those above it are not trusted: what else they sign is
    /// no node.
    pub fn read(pem: &str, key: Plain) -> Result<Self, RootError> {
        let pair = KeyPair::try_from(&key.0[..]).map_err(|_| RootError::NoKey)?;
        let chain = CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok);
        let chain: Vec<CertificateDer<'_>> = chain.filter(|one| one.len() <= CERTIFICATE_BYTES_MAX).collect();
        chain.first().ok_or(RootError::NoCertificate)?;
        let certificate = chain.iter().find(|one| holds_key_of(&pair, one)).ok_or(RootError::OtherKey)?;
        let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| RootError::NoCertificate)?;
        let signs = parsed.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()));
        if !parsed.is_ca() || !signs {
            return Err(RootError::NoCa);
        }
        let dates = parsed.validity();
        if !dates.is_valid() {
            return Err(RootError::Dated { from: dates.not_before.to_string(), until: dates.not_after.to_string() });
        }
        let trial = authority::lasting(NodeKey::generate().node_id(), Role::Worker);
        let tried =
            authority::issue_leaf(certificate, &pair, trial).and_then(|leaf| tls::check_issuer(&leaf, certificate));
        tried.map_err(|error| RootError::Refused(error.to_string()))?;
        Ok(Self { certificate: certificate.to_vec(), key })
    }

    /// Returns its certificate, in DER.
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// Returns the command that makes it the root.
    pub fn rotation(self, distrust: bool) -> TrustCommand {
        TrustCommand::RotateRoot { certificate: self.certificate, key: self.key, distrust }
    }
}

/// Returns `true` if a certificate is for this key.
pub(super) fn holds_key_of(key: &KeyPair, ca: &CertificateDer<'_>) -> bool {
    X509Certificate::from_der(ca)
        .is_ok_and(|(_, parsed)| parsed.public_key().subject_public_key.data.as_ref() == key.public_key_raw())
}

/// Returns the subject of a certificate as people read it, the same in DER, and its key in DER.
pub fn subject_of(certificate: &[u8]) -> Option<(String, Vec<u8>, Vec<u8>)> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    Some((parsed.subject().to_string(), parsed.subject().as_raw().to_vec(), parsed.public_key().raw.to_vec()))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, GeneralSubtree, IsCa, NameConstraints, date_time_ymd};

    use super::*;

    fn read(change: impl FnOnce(&mut CertificateParams)) -> Result<NewRoot, RootError> {
        let key = KeyPair::generate().unwrap();
        let mut params = authority::root_params(&key);
        change(&mut params);
        let other = authority::pem(&NewRoot::generate().unwrap().certificate.into());
        NewRoot::read(&(other + &params.self_signed(&key).unwrap().pem()), NewRoot::read_key(&key.serialize_pem())?)
    }

    #[test]
    fn a_root_is_taken_only_if_nodes_would_accept_what_it_issues() {
        assert!(read(|_| {}).is_ok());
        assert!(matches!(read(|params| params.is_ca = IsCa::ExplicitNoCa), Err(RootError::NoCa)));
        assert!(matches!(read(|params| params.not_after = date_time_ymd(2001, 1, 1)), Err(RootError::Dated { .. })));
        let permitted_subtrees = vec![GeneralSubtree::DnsName("example.org".to_owned())];
        let narrow = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
        assert!(matches!(read(|params| params.name_constraints = narrow), Err(RootError::Refused(_))));
        let (root, (_, key)) = (NewRoot::generate().unwrap(), NewRoot::request().unwrap());
        assert!(matches!(NewRoot::read(&authority::pem(&root.certificate.into()), key), Err(RootError::OtherKey)));
        assert!(matches!(NewRoot::read("nothing", root.key), Err(RootError::NoCertificate)));
        assert!(matches!(NewRoot::read_key("nothing"), Err(RootError::NoKey)));
    }
}
