//! The certificates that the proxy serves, and the data with which it answers ACME challenges.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Everything that a node needs to terminate TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    /// An exact name is preferred to a wildcard. Among several certificates for one name, the first is served.
    pub certificates: Vec<Certificate>,
    /// The base64url thumbprints of the ACME account keys. HTTP-01 challenges are answered with the first.
    pub account_thumbprints: Vec<String>,
    /// The SHA-256 digest of the key authorization for each host that has an open TLS-ALPN-01 challenge.
    pub alpn_challenges: BTreeMap<String, [u8; 32]>,
}

/// A certificate chain with its private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The host names to serve it for, in lower case. A name such as `*.example.com` matches exactly one label.
    pub names: Vec<String>,
    pub chain_pem: String,
    pub key_pem: String,
}

impl fmt::Debug for Certificate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Certificate").field("names", &self.names).finish_non_exhaustive()
    }
}
