//! The requests and responses of `/shoal/certificates` and `/shoal/acme`.

use std::net::IpAddr;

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
    /// The secret that contains the certificate. It is `None` for a certificate from a CA.
    pub secret: Option<String>,
    pub issuer: Option<String>,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub until_ms: Option<u64>,
    /// The reason why the last attempt to get a certificate failed.
    pub error: Option<String>,
    /// The problem with DNS or port 80 that a node has found, or the reason why browsers reject the certificate.
    pub diagnosis: Option<String>,
    /// The manager that is ordering a certificate at the moment.
    pub ordering_on: Option<String>,
    /// The time of the next attempt or of the renewal, in milliseconds since the Unix epoch.
    pub next_attempt_ms: Option<u64>,
    /// The rate limit that delays the next attempt.
    pub delayed_by: Option<String>,
    /// Whether the internal CA is responsible for this name.
    pub internal: bool,
    /// The wildcard name whose certificate is ordered instead of a certificate for this name.
    pub covered_by: Option<String>,
    /// The name of the TXT record that the order is waiting for.
    pub waiting_for: Option<String>,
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
    /// The validity starts in the future, so clients reject the certificate.
    NotYetValid,
    /// The certificate matches only through a wildcard that browsers reject, such as `*.home.arpa`.
    Rejected,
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
    /// The key id for external account binding.
    pub eab_key_id: Option<String>,
    /// The name of the secret with the MAC key for external account binding.
    pub eab_secret: Option<String>,
    /// The URL of the cluster's account at the CA.
    pub account: Option<String>,
    /// The directories at which a former manager's account key has not been replaced yet.
    #[serde(default)]
    pub exposed_at: Vec<String>,
}

/// A change of the ACME settings. A missing field keeps its value, and an empty string restores the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UpdateAcme {
    pub enabled: Option<bool>,
    pub directory: Option<String>,
    pub email: Option<String>,
    pub directory_ca: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eab_key_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eab_secret: Option<String>,
}

/// A domain whose names use the DNS-01 challenge or the internal CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneSpec {
    pub name: String,
    #[serde(flatten)]
    pub method: ZoneMethodSpec,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "method", rename_all = "kebab-case")]
pub enum ZoneMethodSpec {
    Dns(DnsSpec),
    InternalCa,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsSpec {
    pub provider: String,
    /// The name of the secret with the provider's options.
    pub secret: String,
    pub propagation_timeout_ms: Option<u64>,
    pub resolver: Option<IpAddr>,
}

/// The root certificate of the internal CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShownRoot {
    /// The certificate in PEM format, or `None` if the root has not been created yet.
    pub certificate: Option<String>,
    /// Whether a manager that had the private key has been demoted or removed.
    pub exposed: bool,
}

/// A request to create the root of the internal CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CreateRoot {
    /// Whether an existing root is replaced.
    pub replace: bool,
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
            Self::NotYetValid => "not yet valid",
            Self::Rejected => "rejected",
            Self::Unused => "unused",
            Self::Invalid => "invalid",
            Self::Missing => "missing",
        }
    }
}
