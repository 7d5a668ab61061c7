//! Request and response bodies of `/shoal/ca`.

use serde::{Deserialize, Serialize};

/// The response to `GET /shoal/ca`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ca {
    /// Subject of the root certificate.
    pub subject: String,
    /// SHA-256 digest of the root certificate.
    pub fingerprint: String,
    /// Expiry time of the root certificate, in milliseconds since the Unix epoch.
    pub until_ms: u64,
    /// The root certificate in PEM format.
    pub pem: String,
    /// Number of earlier root certificates that are still trusted.
    pub earlier: usize,
    /// Validity period of node certificates.
    pub lifetime_ms: u64,
    /// Whether managers encrypt their keys on disk.
    pub autolock: bool,
    /// The cluster members, sorted by name.
    pub nodes: Vec<Holder>,
}

/// The certificate status of one member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Holder {
    pub name: String,
    pub up: bool,
    /// Whether the member uses a certificate signed by the current root.
    pub present: bool,
    /// Expiry time of the member's newest certificate, if the intent contains a certificate for it.
    pub until_ms: Option<u64>,
}

/// The request body of `POST /shoal/ca`.
///
/// Without a certificate, the node generates a new root. With a certificate but no key, the node uses the key of the
/// latest certificate signing request.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Rotation {
    /// The new root certificate in PEM format.
    pub certificate: Option<String>,
    /// The private key of the new root in PEM format.
    pub key: Option<String>,
    /// Whether to revoke earlier roots and join tokens immediately.
    pub distrust: bool,
}
