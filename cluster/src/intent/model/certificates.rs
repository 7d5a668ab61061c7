//! The certificates of the HTTPS proxy, and the ACME settings, account and orders.
//!
//! See `docs/internals/https.md#certificates`.

pub mod zones;

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use self::zones::{InternalRoot, TxtRecord, Zone, is_within};
use super::edits::{self, Editable, changes_field};
use super::object::{Data, ObjectName};
use super::service::settings::Combiner;
use super::switch;
use super::table::{Row, Table};
use crate::crdt::Register;
use crate::hash;
use crate::id::{NodeId, ObjectId};
use crate::intent::Intent;
use crate::intent::key::Kind;
use crate::intent::trust::keyring::Wrapped;
use crate::wire::extension::{Extensible, Field, extension_field};

/// The label that marks a secret as a certificate, if its value is `true` or `on`.
pub const CERTIFICATE_LABEL: &str = "shoal.certificate";
/// The default ACME directory.
pub const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// The name of the only record in a table.
const ONLY: &str = "acme";

/// The records of this module. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificates {
    pub settings: Table<AcmeSettings>,
    pub accounts: Table<AcmeAccount>,
    pub orders: Table<Order>,
    pub stored: Table<Certificate>,
    pub zones: Table<Zone>,
    pub txt_records: Table<TxtRecord>,
    pub roots: Table<InternalRoot>,
    pub renewals: Table<SuggestedRenewal>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeSettings {
    pub is_enabled: bool,
    /// The URL of the CA's directory.
    pub directory: String,
    /// The email address that the CA gets.
    pub email: Option<String>,
    /// The certificates that are trusted for the directory in addition to the system's CAs, in PEM format.
    pub trusted_pem: Option<String>,
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub external_account: Option<ExternalAccount>,
}

/// The customer account to which the CA binds a new ACME account (RFC 8555, section 7.3.4).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalAccount {
    pub key_id: String,
    /// The secret with the MAC key.
    pub secret: ObjectName,
}

/// The key with which all managers sign their requests to a CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeAccount {
    /// The JWK thumbprint of the key, which is all that a node needs to answer an HTTP-01 challenge.
    pub thumbprint: String,
    /// The private key, as PKCS#8 in DER.
    pub key: Wrapped,
    /// The number of manager terms that had been revoked when the key was created. A manager that is revoked later
    /// knows the key, so the key is then replaced.
    pub revocations: u64,
    /// It is `None` for the only account of format 15, whose key is tried at any CA.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub registration: Option<Registration>,
}

/// Describes an account at one CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    pub directory: String,
    /// A copy of [`AcmeSettings::trusted_pem`], so that the key can be replaced after the settings have changed.
    pub trusted_pem: Option<String>,
    pub url: String,
    /// The contact that the CA has accepted.
    pub email: Option<String>,
    pub created_ms: u64,
}

/// The period in which the CA wants a certificate to be renewed (RFC 9773), in milliseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SuggestedRenewal {
    pub host: String,
    /// Identifies the certificate.
    pub contents: ObjectId,
    pub from_ms: u64,
    pub until_ms: u64,
}

/// The public facts about a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    pub source: Source,
    /// The id of the encrypted contents, which are the chain and the private key in PEM format.
    pub contents: ObjectId,
    /// The DNS names, in lower case. A name can start with `*.`.
    pub names: Vec<String>,
    pub issuer: String,
    /// The start of the validity period, in milliseconds since the Unix epoch.
    pub from_ms: u64,
    /// The end of the validity period, in milliseconds since the Unix epoch.
    pub until_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// A certificate from an ACME CA, or from the internal CA if the directory is [`InternalRoot::directory`].
    Acme {
        host: String,
        directory: String,
        /// The challenge that was passed. The renewal tries it first.
        challenge: Challenge,
        /// The time at which a manager received the certificate, on that manager's clock.
        received_ms: u64,
    },
    /// A user's own certificate. [`Certificate::contents`] is the id of the secret.
    Secret {
        name: ObjectName,
        /// The id of the parts that were read. It changes when the secret is updated.
        parts: ObjectId,
        /// The reason why the secret cannot be used. Such a certificate has no names.
        error: Option<String>,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Challenge {
    #[default]
    Http,
    TlsAlpn,
    /// Since format 16.
    Dns,
}

/// The attempts to get a certificate for one host from one CA. The record outlives the services of the host.
///
/// All times are in milliseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    pub host: String,
    pub directory: String,
    /// The core sets this field.
    pub write: OrderWrite,
    /// Whether the author of the last write is in the middle of an attempt.
    pub is_running: bool,
    /// Whether an attempt is wanted now, regardless of the back-off and of the age of the certificate.
    pub is_requested: bool,
    /// The number of attempts since the last success, including a running attempt.
    pub attempts: u32,
    /// The number of times that a manager could not reach the CA. It selects the manager for the next attempt.
    pub turn: u32,
    /// The challenge for the open order, or else for the next order.
    pub challenge: Challenge,
    /// The end of the back-off.
    pub next_ms: u64,
    /// The time before which the CA does not want another request.
    pub retry_after_ms: u64,
    pub open: Option<OpenOrder>,
    /// The private key for the open order, in PEM format. The core sets this field.
    pub key: Option<Wrapped>,
    /// The reason why the last attempt failed.
    pub error: Option<String>,
    /// The problem with DNS or port 80 that a manager found after the last failure.
    pub diagnosis: Option<String>,
    pub history: History,
    /// The contents of the certificate that the attempts are meant to replace.
    pub replaces: Option<ObjectId>,
    /// Whether the attempt has paused until its TXT record reaches the name servers.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub is_waiting: bool,
    /// Whether `retry_after_ms` applies to all hosts, because the request did not name a host.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub pauses_all: bool,
}

/// Identifies one write of an [`Order`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderWrite {
    /// Increases by one with each write. It is 0 if the record has not been written yet.
    pub sequence: u64,
    pub author: NodeId,
    pub at_ms: u64,
}

/// An order that the CA has created, and that any manager can finish.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenOrder {
    pub url: String,
    /// The thumbprint of the account that owns the order.
    pub thumbprint: String,
    /// The digest with which nodes answer a TLS-ALPN-01 challenge.
    pub alpn_digest: Option<[u8; 32]>,
    /// Whether the certificate has been counted in [`History::issued_ms`].
    pub is_counted: bool,
}

/// The recent events that count towards the CA's rate limits. Each event is recorded before it happens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    pub ordered_ms: Vec<u64>,
    /// The validations that are not known to have succeeded.
    pub failed_ms: Vec<u64>,
    pub issued_ms: Vec<u64>,
    /// The time of the host's last certificate that was not a renewal.
    pub first_issued_ms: Option<u64>,
}

impl Default for AcmeSettings {
    fn default() -> Self {
        Self {
            is_enabled: true,
            directory: LETS_ENCRYPT.to_string(),
            email: None,
            trusted_pem: None,
            external_account: None,
        }
    }
}

impl Certificates {
    pub fn acme(&self) -> AcmeSettings {
        self.settings.get(ONLY).cloned().unwrap_or_default()
    }

    /// Returns the account at the configured CA, unless a revoked manager knows its key. `revocations` is the number
    /// of revoked terms.
    pub fn account(&self, revocations: usize) -> Option<&AcmeAccount> {
        self.account_at(&self.acme().directory).filter(|account| !account.is_exposed(revocations))
    }

    /// Returns the account at a CA, even if its key must be replaced.
    pub fn account_at(&self, directory: &str) -> Option<&AcmeAccount> {
        self.accounts.get(&AcmeAccount::name_of(directory)).or_else(|| self.accounts.get(ONLY))
    }

    pub fn root(&self) -> Option<&InternalRoot> {
        self.roots.get(ONLY)
    }

    /// Returns the most specific zone that contains a name.
    pub fn zone_of(&self, name: &str) -> Option<&Zone> {
        self.zones.iter().filter(|zone| is_within(name, &zone.name)).max_by_key(|zone| zone.name.len())
    }

    /// Returns a zone whose DNS provider needs a secret.
    pub fn zone_using(&self, secret: &ObjectName) -> Option<&Zone> {
        self.zones.iter().find(|zone| zone.provider().is_some_and(|provider| provider.secret == *secret))
    }

    pub fn order(&self, directory: &str, host: &str) -> Option<&Order> {
        self.orders.get(&Order::name_of(directory, host))
    }

    /// Returns the certificate that an ACME CA or the internal CA has issued for a host.
    pub fn issued(&self, host: &str) -> Option<&Certificate> {
        self.stored.get(host)
    }

    /// Returns the certificates from secrets.
    pub fn own(&self) -> impl Iterator<Item = &Certificate> + Clone {
        self.stored.iter().filter(|certificate| certificate.is_own())
    }
}

impl AcmeAccount {
    /// Returns `true` if a revoked manager knows the key. `revocations` is the number of revoked terms.
    pub fn is_exposed(&self, revocations: usize) -> bool {
        self.revocations < revocations as u64
    }

    fn name_of(directory: &str) -> String {
        ObjectId(hash::id128("account", &[directory.as_bytes()])).to_string()
    }
}

impl Certificate {
    /// Returns `true` for a certificate from a secret.
    pub fn is_own(&self) -> bool {
        matches!(self.source, Source::Secret { .. })
    }

    pub fn is_valid_at(&self, now_ms: u64) -> bool {
        (self.from_ms..self.until_ms).contains(&now_ms)
    }

    pub fn lifetime_ms(&self) -> u64 {
        self.until_ms.saturating_sub(self.from_ms)
    }

    /// Returns `true` if a name matches the host. A wildcard stands for exactly one label.
    pub fn covers(&self, host: &str) -> bool {
        let parent = host.split_once('.').map(|(_, parent)| parent);
        self.names.iter().any(|name| name == host || parent.is_some() && name.strip_prefix("*.") == parent)
    }

    /// Returns the name of the record for a secret. It cannot be a host name.
    pub fn name_of_secret(id: &ObjectId) -> String {
        format!("secret:{id}")
    }
}

impl Challenge {
    /// Returns the challenge to try after this challenge has failed.
    pub fn other(self) -> Self {
        match self {
            Self::Http => Self::TlsAlpn,
            Self::TlsAlpn => Self::Http,
            Self::Dns => Self::Dns,
        }
    }

    pub fn word(self) -> &'static str {
        match self {
            Self::Http => "HTTP-01",
            Self::TlsAlpn => "TLS-ALPN-01",
            Self::Dns => "DNS-01",
        }
    }
}

impl Order {
    /// Returns the record of a host for which nothing has been ordered yet.
    pub fn new(directory: &str, host: &str, challenge: Challenge) -> Self {
        Self {
            host: host.to_string(),
            directory: directory.to_string(),
            write: OrderWrite { sequence: 0, author: NodeId([0; 32]), at_ms: 0 },
            is_running: false,
            is_requested: false,
            attempts: 0,
            turn: 0,
            challenge,
            next_ms: 0,
            retry_after_ms: 0,
            open: None,
            key: None,
            error: None,
            diagnosis: None,
            history: History::default(),
            replaces: None,
            is_waiting: false,
            pauses_all: false,
        }
    }

    fn name_of(directory: &str, host: &str) -> String {
        ObjectId(hash::id128("order", &[directory.as_bytes(), host.as_bytes()])).to_string()
    }
}

/// Returns `true` if a secret is labelled as a certificate.
pub fn is_certificate(secret: &Data) -> bool {
    switch::is_on(secret.labels.get(CERTIFICATE_LABEL))
}

/// Returns a precedence that prefers the highest generation, and then the earliest creation.
fn oldest_of_generation(generation: u64, created_ms: u64) -> u64 {
    const TIME_MS_MAX: u64 = (1 << 44) - 1;
    generation.saturating_mul(TIME_MS_MAX + 1) | TIME_MS_MAX.saturating_sub(created_ms)
}

impl Extensible for AcmeSettings {
    const EXTENSIONS: &'static [Field<Self>] = &[extension_field!(1, since 16, external_account), changes_field()];
}

impl Editable for AcmeSettings {
    fn combine(&mut self, other: &Self, combiner: &mut Combiner<'_>) {
        let Self { is_enabled, directory, email, trusted_pem, external_account } = self;

        combiner.value("enabled", is_enabled, &other.is_enabled);
        combiner.value("email", email, &other.email);
        // These fields form one setting, because the binding and the trusted certificates belong to one CA.
        combiner.value("ca", directory, &other.directory);
        combiner.value("ca", trusted_pem, &other.trusted_pem);
        combiner.value("ca", external_account, &other.external_account);
    }
}

impl Extensible for AcmeAccount {
    const EXTENSIONS: &'static [Field<Self>] = &[extension_field!(1, since 16, registration)];
}

impl Extensible for Order {
    const EXTENSIONS: &'static [Field<Self>] =
        &[extension_field!(1, since 16, is_waiting), extension_field!(2, since 16, pauses_all)];
}

impl Extensible for Certificate {}
impl Extensible for SuggestedRenewal {}

impl Row for SuggestedRenewal {
    const KIND: Kind = Kind::SuggestedRenewal;

    fn name(&self) -> String {
        self.host.clone()
    }
}

impl Row for AcmeSettings {
    const KIND: Kind = Kind::AcmeSettings;

    fn name(&self) -> String {
        ONLY.to_string()
    }

    fn merged(register: &Register) -> Option<Self> {
        Some(edits::merge(register.versions())?.record)
    }
}

impl Row for AcmeAccount {
    const KIND: Kind = Kind::AcmeAccount;

    fn name(&self) -> String {
        match &self.registration {
            Some(registration) => Self::name_of(&registration.directory),
            None => ONLY.to_string(),
        }
    }

    /// The older account wins, because a CAA record may name it.
    fn precedence(&self) -> u64 {
        match &self.registration {
            Some(registration) => oldest_of_generation(self.revocations, registration.created_ms),
            None => self.revocations,
        }
    }
}

impl Row for Certificate {
    const KIND: Kind = Kind::HttpsCertificate;

    fn name(&self) -> String {
        match &self.source {
            Source::Acme { host, .. } => host.clone(),
            Source::Secret { .. } => Self::name_of_secret(&self.contents),
        }
    }
}

impl Row for Order {
    const KIND: Kind = Kind::AcmeOrder;

    fn name(&self) -> String {
        Self::name_of(&self.directory, &self.host)
    }

    fn precedence(&self) -> u64 {
        self.write.sequence
    }
}

impl Intent {
    pub fn certificates(&self) -> &Certificates {
        &self.served.certificates
    }
}
