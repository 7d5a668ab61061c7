//! The bodies of `/shoal/ca`.

use serde::{Deserialize, Serialize};

/// `GET /shoal/ca`
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ca {
    /// The root's subject.
    pub subject: String,
    /// SHA-256 of its certificate.
    pub fingerprint: String,
    /// When it ends, in milliseconds since the Unix epoch.
    pub until_ms: u64,
    /// Its certificate.
    pub pem: String,
    /// How many roots before it are still trusted.
    pub earlier: usize,
    /// How long certificates of nodes are valid.
    pub lifetime_ms: u64,
    /// Whether the keys of managers are locked on their disks.
    pub autolock: bool,
    /// The members, in order of name.
    pub nodes: Vec<Holder>,
}

/// A member and its certificate.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Holder {
    /// Its name.
    pub name: String,
    /// Whether it is up.
    pub up: bool,
    /// Whether it has taken its certificate by the present root.
    pub present: bool,
    /// When its newest certificate ends, if intent has one.
    pub until_ms: Option<u64>,
}

/// `POST /shoal/ca`. Without a certificate a root is made; without a key it is that of the last request.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Rotation {
    /// The new root's certificate, in PEM.
    pub certificate: Option<String>,
    /// Its key, in PEM.
    pub key: Option<String>,
    /// Whether earlier roots and tokens end at once.
    pub distrust: bool,
}
