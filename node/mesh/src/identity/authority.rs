//! Creates and parses X.509 certificates: the root CA of a cluster and the leaf certificates of its nodes.
//!
//! Any holder of the CA's key can issue a leaf. A leaf's subject contains the node id (CN), the name `shoal` (O) and
//! the role (OU). Every leaf has the same DNS name, so that the standard verifiers of rustls work on both sides.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SanType, SerialNumber,
    SignatureAlgorithm, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer};
use sha2::{Digest, Sha256};
use shoal_api::timestamp::since_epoch;
use shoal_cluster::address::Pool;
use shoal_cluster::id::NodeId;
use shoal_cluster::signer::vault::Subject;
use shoal_sys::random::random;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::IdentityError;

/// The DNS name in every leaf, and the server name that every client requests.
pub const SERVER_NAME: &str = "node.shoal.internal";
/// How far a root is backdated, so that tools with a slow clock accept it.
const BACKDATED: Duration = Duration::from_hours(1);
/// The lifetime of the leaf with which the first node starts, until the core issues one.
const LEAF_VALID: Duration = Duration::from_hours(10 * 365 * 24);
/// The lifetime of a root that shoal generates.
const ROOT_VALID: Duration = Duration::from_hours(30 * 365 * 24);

/// The role of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// May write intent and admit nodes. All managers are equal.
    Manager,
    /// Runs tasks.
    Worker,
}

impl Role {
    /// Returns the role's name as it appears in a certificate.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Manager => "manager",
            Self::Worker => "worker",
        }
    }

    fn parse(text: &str) -> Option<Self> {
        [Self::Manager, Self::Worker].into_iter().find(|role| role.as_str() == text)
    }
}

/// Generates a key and a self-signed root certificate. The certificate records a non-default address pool.
pub(super) fn generate_root(pool: Pool) -> Result<(CertificateDer<'static>, KeyPair), IdentityError> {
    let key = KeyPair::generate_for(&PKCS_ED25519)?;
    let mut params = root_params(&key);
    if pool != Pool::default() {
        params.distinguished_name.push(DnType::LocalityName, pool.to_string());
    }

    let now = date_time_ymd(1970, 1, 1) + Duration::from_secs(since_epoch().as_secs());
    // The root must stay valid when a wrong clock is corrected. No correct clock is earlier than this date.
    let earliest = date_time_ymd(2026, 1, 1);
    params.not_before = now.min(earliest) - BACKDATED;
    params.not_after = now.max(earliest) + ROOT_VALID;
    params.serial_number = Some(serial());
    Ok((params.self_signed(&key)?.der().clone(), key))
}

/// Returns the subject and constraints of a root certificate for `key`.
pub(super) fn root_params(key: &KeyPair) -> CertificateParams {
    let short = super::token::BASE32.encode(&Sha256::digest(key.public_key_raw())[..5]);
    let mut params = CertificateParams::default();
    params.distinguished_name = super::name_of(&format!("shoal {short}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Verifies a signing request and returns the node whose key signed it. All other fields are ignored.
pub(super) fn requester(request: &[u8]) -> Result<NodeId, IdentityError> {
    let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(request))?;
    let key = Some(&request.public_key).filter(|key| key.algorithm() == &PKCS_ED25519);
    key.and_then(|key| key.der_bytes().try_into().ok()).map(NodeId).ok_or(IdentityError::NotEd25519)
}

/// Returns the subject for the leaf of the node that creates a cluster.
pub(super) fn first_subject(node: NodeId) -> Subject {
    // A fixed minimum protects against an issuer whose clock is far behind and is corrected later.
    const YEAR_2036_MS: u64 = 2_082_758_400_000;
    let until_ms = ((since_epoch() + LEAF_VALID).as_millis() as u64).max(YEAR_2036_MS);
    Subject { node, manager: true, until_ms }
}

/// Issues a leaf certificate. It is valid from 1970, because clocks may be wrong.
pub(super) fn issue_leaf(
    root: &CertificateDer<'_>,
    key: &KeyPair,
    Subject { node, manager, until_ms }: Subject,
) -> Result<CertificateDer<'static>, IdentityError> {
    /// The last second of the year 9999, which is the latest date that a certificate can hold.
    const LAST_S: u64 = 253_402_300_799;

    let mut params = CertificateParams::default();
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = params.not_before + Duration::from_secs((until_ms / 1_000).min(LAST_S));
    params.serial_number = Some(serial());
    params.distinguished_name = leaf_name(&node, if manager { Role::Manager } else { Role::Worker });
    params.subject_alt_names = vec![SanType::DnsName(Ia5String::try_from(SERVER_NAME)?)];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;

    Ok(super::issuer::sign(&params, &PublicKey(node), root, key)?)
}

/// Presents a node id to rcgen as an ed25519 public key.
struct PublicKey(NodeId);

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ED25519
    }
}

/// Returns the SHA-256 hash of a certificate's DER encoding.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> [u8; 32] {
    Sha256::digest(certificate).into()
}

/// Returns the node that the leaf (the first certificate) was issued to.
///
/// Returns `None` if the leaf is not a node certificate, or if its name does not match its key. The signature is not
/// checked, so only pass chains that TLS has verified.
pub fn node_id_of(chain: &[CertificateDer<'_>]) -> Option<NodeId> {
    let certificate = chain.first()?;
    let (_, leaf) = X509Certificate::from_der(certificate).ok()?;
    let node = key_in(&leaf).map(NodeId)?;
    let name = leaf.subject().iter_common_name().next()?.as_str().ok()?;
    let purposes = leaf.extended_key_usage().ok()??.value;

    let is_for_node = purposes.client_auth && purposes.server_auth && !leaf.is_ca();
    (is_for_node && name == node.to_string() && role_of(certificate).is_some()).then_some(node)
}

/// Returns the ed25519 public key of a certificate, or `None` if the key uses another algorithm.
pub(super) fn key_of(certificate: &CertificateDer<'_>) -> Option<[u8; 32]> {
    key_in(&X509Certificate::from_der(certificate).ok()?.1)
}

fn key_in(certificate: &X509Certificate<'_>) -> Option<[u8; 32]> {
    let key = certificate.public_key();
    if key.algorithm.algorithm != x509_parser::oid_registry::OID_SIG_ED25519 {
        return None;
    }
    key.subject_public_key.data.as_ref().try_into().ok()
}

/// Returns the address pool that is recorded in a root certificate, or the default pool.
pub fn pool_of(root: &CertificateDer<'_>) -> Pool {
    let named =
        || X509Certificate::from_der(root).ok()?.1.subject().iter_locality().next()?.as_str().ok()?.parse().ok();
    named().unwrap_or_default()
}

/// Returns the role in a leaf that TLS has verified.
pub fn role_of(leaf: &CertificateDer<'_>) -> Option<Role> {
    let (_, leaf) = X509Certificate::from_der(leaf).ok()?;
    leaf.subject().iter_organizational_unit().next().and_then(|unit| Role::parse(unit.as_str().ok()?))
}

/// Encodes a certificate as PEM (RFC 7468).
pub fn pem(certificate: &CertificateDer<'_>) -> String {
    let encoded = BASE64_STANDARD.encode(certificate);
    let mut text = String::from("-----BEGIN CERTIFICATE-----\n");
    for line in encoded.as_bytes().chunks(64) {
        text.extend(line.iter().map(|&byte| char::from(byte)));
        text.push('\n');
    }
    text.push_str("-----END CERTIFICATE-----\n");
    text
}

/// Returns the start and end of a certificate's validity, in seconds since 1970.
pub fn validity(certificate: &CertificateDer<'_>) -> Option<(i64, i64)> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let validity = certificate.validity();
    Some((validity.not_before.timestamp(), validity.not_after.timestamp()))
}

/// Returns when a certificate was issued, in milliseconds since 1970.
pub fn issued_ms(certificate: &CertificateDer<'_>) -> u64 {
    let from = validity(certificate).and_then(|(from, _)| u64::try_from(from).ok());
    from.map_or(0, |from| (from + BACKDATED.as_secs()) * 1_000)
}

fn serial() -> SerialNumber {
    let mut serial = random::<16>();
    serial[0] &= 0x7f;
    serial.to_vec().into()
}

fn leaf_name(node: &NodeId, role: Role) -> DistinguishedName {
    let mut name = super::name_of(&node.to_string());
    name.push(DnType::OrganizationName, "shoal");
    name.push(DnType::OrganizationalUnitName, role.as_str());
    name
}
