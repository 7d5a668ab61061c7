//! The requests and responses of `/shoal/certificates` and `/shoal/acme`.

use serde::{Deserialize, Serialize};

/// The certificate of one host, or a certificate secret that no host uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShownCertificate {
    /// The host name. For an unused secret, this lists the names in its certificate.
    pub name: String,
    pub state: CertificateState,
    /// The services that have a route with this host name.
    pub services: Vec<String>,
    /// The secret that contains the certificate. It is `None` for a certificate from an ACME CA.
    pub secret: Option<String>,
    pub issuer: Option<String>,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub until_ms: Option<u64>,
    /// The reason why the last attempt to get a certificate failed.
    pub error: Option<String>,
    /// The problem with DNS or port 80 that a node has found.
    pub diagnosis: Option<String>,
    /// The manager that is ordering a certificate at the moment.
    pub ordering_on: Option<String>,
    /// The time of the next attempt or of the renewal, in milliseconds since the Unix epoch.
    pub next_attempt_ms: Option<u64>,
    /// The rate limit that delays the next attempt.
    pub delayed_by: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CertificateState {
    Valid,
    /// The first certificate is being ordered, and no attempt has failed.
    Ordering,
    RenewalFailing,
    /// The certificate expires soon, and shoal does not renew it.
    Expiring,
    Expired,
    /// No service has a host name that the secret is used for.
    Unused,
    /// The secret is not a valid certificate.
    Invalid,
    #[default]
    #[serde(other)]
    Missing,
}

/// The ACME settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acme {
    pub enabled: bool,
    pub directory: String,
    pub email: Option<String>,
    /// The additional certificates that are trusted for the directory, in PEM format.
    pub directory_ca: Option<String>,
}

/// A change of the ACME settings. A missing field keeps its value, and an empty string restores the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UpdateAcme {
    pub enabled: Option<bool>,
    pub directory: Option<String>,
    pub email: Option<String>,
    pub directory_ca: Option<String>,
}

impl ShownCertificate {
    /// Returns the most useful explanation of a failure. The diagnosis says what to fix, so it comes first.
    pub fn cause(&self) -> Option<&str> {
        self.diagnosis.as_deref().or(self.error.as_deref())
    }
}

impl CertificateState {
    pub fn words(self) -> &'static str {
        match self {
            Self::Valid => "valid",
            Self::Ordering => "ordering",
            Self::RenewalFailing => "renewal failing",
            Self::Expiring => "expiring",
            Self::Expired => "expired",
            Self::Unused => "unused",
            Self::Invalid => "invalid",
            Self::Missing => "missing",
        }
    }
}
