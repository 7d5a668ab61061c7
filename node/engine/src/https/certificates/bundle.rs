//! Parses a certificate chain and its private key from one PEM file.
//!
//! Error messages never include the input, because it contains a private key.

use base64::prelude::{BASE64_STANDARD, Engine};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use shoal_api::escape::short_line;
use shoal_cluster::ObjectId;
use shoal_cluster::intent::model::certificates::{Certificate, Source};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

const BUNDLE_BYTES_MAX: usize = 48 * 1024;
const ISSUER_BYTES_MAX: usize = 128;

/// A certificate chain and the key that belongs to its first certificate.
pub struct Bundle {
    pub(crate) chain_pem: String,
    pub(crate) key_pem: String,
    pub names: Vec<String>,
    pub issuer: String,
    pub from_ms: u64,
    pub until_ms: u64,
}

impl Bundle {
    /// Parses a PEM file. The key can come before or after the chain.
    pub fn parse(pem: &[u8]) -> Result<Self, String> {
        if pem.len() > BUNDLE_BYTES_MAX {
            return Err(format!("it is larger than {BUNDLE_BYTES_MAX} bytes"));
        }

        let chain = parse_certificates(pem)?;
        let key = PrivateKeyDer::from_pem_slice(pem)
            .map_err(|_| "it contains no unencrypted private key in PEM format".to_owned())?;
        let signer = any_supported_type(&key).map_err(|_| {
            "its private key is not supported: use RSA with at least 2048 bits, P-256, P-384 or Ed25519".to_owned()
        })?;

        let (_, leaf) = parse_x509_certificate(&chain[0]).map_err(|_| "its first certificate is damaged".to_owned())?;
        let names = dns_names(&leaf);
        if names.is_empty() {
            return Err("its first certificate has no DNS name in subjectAltName".to_owned());
        }
        if CertifiedKey::new(chain.clone(), signer).keys_match().is_err() {
            return Err("its private key does not belong to its first certificate".to_owned());
        }

        let key_label = match key {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            _ => "PRIVATE KEY",
        };
        let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000);
        Ok(Self {
            chain_pem: chain_to_pem(&chain),
            key_pem: to_pem(key_label, key.secret_der()),
            names,
            issuer: short_line(&issuer(&leaf), ISSUER_BYTES_MAX),
            from_ms: ms(leaf.validity().not_before.timestamp()),
            until_ms: ms(leaf.validity().not_after.timestamp()),
        })
    }

    /// Returns the public facts about the certificate.
    pub(super) fn describe(self, source: Source, contents: ObjectId) -> Certificate {
        let Self { names, issuer, from_ms, until_ms, .. } = self;
        Certificate { source, contents, names, issuer, from_ms, until_ms }
    }
}

/// Returns the certificates of a PEM file, which must have at least one.
pub fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let chain = chain.map_err(|_| "it is not a valid PEM file".to_owned())?;

    if chain.is_empty() {
        return Err("it contains no certificate in PEM format".to_owned());
    }
    if chain.iter().any(|der| parse_x509_certificate(der).is_err()) {
        return Err("it contains a damaged certificate".to_owned());
    }
    Ok(chain)
}

pub fn chain_to_pem(chain: &[CertificateDer<'_>]) -> String {
    chain.iter().map(|der| to_pem("CERTIFICATE", der)).collect()
}

fn to_pem(label: &str, der: &[u8]) -> String {
    let lines: Vec<String> = der.chunks(48).map(|chunk| BASE64_STANDARD.encode(chunk)).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

fn dns_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let extension = certificate.subject_alternative_name().ok().flatten();
    let names = extension.iter().flat_map(|extension| &extension.value.general_names);

    let is_printable = |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic());
    let names = names.filter_map(|name| match name {
        GeneralName::DNSName(name) if is_printable(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    names.collect()
}

/// Returns the organization and the common name of the issuer, such as `Let's Encrypt E7`.
fn issuer(certificate: &X509Certificate<'_>) -> String {
    let issuer = certificate.issuer();
    let organization = issuer.iter_organization().find_map(|part| part.as_str().ok());
    let name = issuer.iter_common_name().find_map(|part| part.as_str().ok());

    match (organization, name) {
        (Some(organization), Some(name)) if !name.contains(organization) => format!("{organization} {name}"),
        (_, Some(only)) | (Some(only), None) => only.to_owned(),
        (None, None) => issuer.to_string(),
    }
}
