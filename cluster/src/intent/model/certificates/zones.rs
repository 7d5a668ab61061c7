//! The records for names that a CA cannot reach: zones, the TXT records of DNS-01, and the root of the internal CA.

use alloc::format;
use alloc::string::{String, ToString};
use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{ONLY, oldest_of_generation};
use crate::hash;
use crate::id::ObjectId;
use crate::intent::key::Kind;
use crate::intent::model::object::ObjectName;
use crate::intent::model::table::Row;
use crate::intent::trust::keyring::Wrapped;
use crate::wire::extension::Extensible;

/// The maximum number of zones in a cluster.
pub const ZONES_MAX: usize = 256;
/// The start of the directory under which the orders and certificates of the internal CA are recorded.
pub const INTERNAL_DIRECTORY: &str = "internal:";

/// Determines how a domain and all names below it get their certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Zone {
    /// The domain, in lower case and without a final dot.
    pub name: String,
    pub method: ZoneMethod,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ZoneMethod {
    Dns(DnsProvider),
    InternalCa,
}

/// The service that hosts a DNS zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsProvider {
    pub name: String,
    /// The secret with the provider's options and credentials.
    pub secret: ObjectName,
    /// The time after which the CA is asked to validate a record that the manager cannot see.
    pub propagation_ms: u64,
    /// The resolver that finds aliases and name servers, instead of the host's resolver.
    pub resolver: Option<IpAddr>,
}

/// A TXT record that may exist in DNS. It is stored before it is published, and deleted after it was withdrawn.
///
/// It is not part of its order, because only one version of an order survives a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxtRecord {
    pub name: String,
    pub value: String,
    pub zone: String,
    /// The zone's provider at the time of publication.
    pub provider: DnsProvider,
    pub host: String,
    pub order_url: String,
    /// A node that has only earlier writes of the order cannot tell whether the record is still needed.
    pub order_sequence: u64,
    pub directory: String,
    /// Whether the provider has accepted the record.
    pub is_published: bool,
    /// The time of the last write, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

/// The root of the internal CA. It is unrelated to the CA that identifies nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InternalRoot {
    pub certificate_pem: String,
    /// The private key, in PEM format.
    pub key: Wrapped,
    /// The number of earlier roots.
    pub generation: u64,
    pub created_ms: u64,
    /// The number of manager terms that had been revoked when the key was created.
    pub revocations: u64,
}

/// Returns `true` if a name is a domain or lies below it.
pub fn is_within(name: &str, domain: &str) -> bool {
    name.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

impl Zone {
    pub fn provider(&self) -> Option<&DnsProvider> {
        match &self.method {
            ZoneMethod::Dns(provider) => Some(provider),
            ZoneMethod::InternalCa => None,
        }
    }
}

impl InternalRoot {
    /// Each root has its own directory, so a new root replaces all certificates, as a new ACME CA does.
    pub fn directory(&self) -> String {
        format!("{INTERNAL_DIRECTORY}{}", ObjectId(hash::id128("root", &[self.certificate_pem.as_bytes()])))
    }
}

impl Extensible for Zone {}
impl Extensible for TxtRecord {}
impl Extensible for InternalRoot {}

impl Row for Zone {
    const KIND: Kind = Kind::CertificateZone;

    fn name(&self) -> String {
        self.name.clone()
    }
}

impl Row for TxtRecord {
    const KIND: Kind = Kind::TxtRecord;

    fn name(&self) -> String {
        ObjectId(hash::id128("txt", &[self.name.as_bytes(), self.value.as_bytes()])).to_string()
    }
}

impl Row for InternalRoot {
    const KIND: Kind = Kind::InternalRoot;

    fn name(&self) -> String {
        ONLY.to_string()
    }

    /// Clients may already trust a root, so a manager that has not heard of it must not replace it.
    fn precedence(&self) -> u64 {
        oldest_of_generation(self.generation, self.created_ms)
    }
}

impl Zone {
    /// Returns the zone's provider if it takes its credentials from this secret.
    pub fn provider_with(&self, secret: &ObjectName) -> Option<&DnsProvider> {
        match &self.method {
            ZoneMethod::Dns(provider) if provider.secret == *secret => Some(provider),
            _ => None,
        }
    }
}
