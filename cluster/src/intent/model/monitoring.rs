//! The receivers of alerts, the alerts that they have been sent, and the logins of the dashboard.
//!
//! See `docs/internals/operations.md#dashboard` and `docs/internals/operations.md#alerts`.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};

use serde::{Deserialize, Serialize};

use super::access::Grant;
use super::object::ObjectName;
use super::table::{Row, Table};
use crate::hash;
use crate::id::{NodeId, ObjectId};
use crate::intent::Intent;
use crate::intent::key::Kind;
use crate::intent::trust::keyring::Wrapped;
use crate::wire::extension::{Extensible, Field, extension_field};

/// The records of this module. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Monitoring {
    pub receivers: Table<Receiver>,
    pub deliveries: Table<Delivery>,
    pub alerts: Table<SentAlert>,
    pub logins: Table<Login>,
    pub grants: Table<Grant>,
}

/// A webhook that receives alerts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receiver {
    pub id: ObjectId,
    pub name: ObjectName,
    /// The format of the request body, such as `json` or `slack`.
    pub format: String,
    /// The host name from the URL, which is not secret.
    pub host: String,
    pub url: Wrapped,
    /// How long a problem must last before its alert is sent, and must be gone before it is reported as resolved.
    pub delay_ms: u64,
}

/// The failed requests to a receiver. A receiver that has never failed has no record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    pub receiver: ObjectId,
    /// The total number of failures. It never decreases.
    pub failures: u64,
    /// The number of failures since the last success.
    pub in_a_row: u32,
    /// The manager on which the last failure happened.
    pub failed_on: NodeId,
    /// The reason for the last failure.
    pub error: String,
    /// The pause that the receiver asked for in its last response, or 0.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub retry_after_ms: u64,
}

/// The last message about one problem that a receiver has accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SentAlert {
    pub receiver: ObjectId,
    /// The kind of problem, such as `node-down`.
    pub kind: String,
    /// The name of the affected object.
    pub subject: String,
    /// The description of the problem when its alert was sent.
    pub summary: String,
    /// The number of times that the problem has occurred.
    pub occurrence: u64,
    pub is_resolved: bool,
    /// The time at which the problem began, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The time at which the message was sent, in milliseconds since the Unix epoch.
    pub sent_ms: u64,
    /// The hashes of the effects that the message has reported, and that still last.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub effects: BTreeSet<u64>,
}

/// A browser that may use the dashboard of any manager.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// The hash of the browser's cookie.
    pub id: ObjectId,
    /// The name of the grant, or else the user who created the link.
    pub user: String,
    pub is_read_only: bool,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub until_ms: u64,
    /// The grant whose role applies. The login ends with it. `None` for a link that a user of the socket made.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub grant: Option<ObjectId>,
}

impl Extensible for Receiver {}
impl Extensible for Delivery {
    const EXTENSIONS: &'static [Field<Self>] = &[extension_field!(1, since 16, retry_after_ms)];
}
impl Extensible for SentAlert {
    const EXTENSIONS: &'static [Field<Self>] = &[extension_field!(1, since 18, effects)];
}
impl Extensible for Login {
    const EXTENSIONS: &'static [Field<Self>] = &[extension_field!(1, since 16, grant)];
}

impl Row for Receiver {
    const KIND: Kind = Kind::Receiver;

    fn name(&self) -> String {
        self.name.to_string()
    }
}

impl Row for Delivery {
    const KIND: Kind = Kind::Delivery;

    fn name(&self) -> String {
        self.receiver.to_string()
    }

    fn precedence(&self) -> u64 {
        self.failures.saturating_mul(2).saturating_add(u64::from(self.in_a_row == 0))
    }
}

impl SentAlert {
    /// Returns the name of the record for a problem. It contains a hash, because a subject can be longer than a key.
    pub fn name_of(receiver: &ObjectId, kind: &str, subject: &str) -> String {
        format!("{receiver}.{}", ObjectId(hash::id128("alert", &[kind.as_bytes(), subject.as_bytes()])))
    }
}

impl Row for SentAlert {
    const KIND: Kind = Kind::SentAlert;

    fn name(&self) -> String {
        Self::name_of(&self.receiver, &self.kind, &self.subject)
    }

    fn precedence(&self) -> u64 {
        self.occurrence.saturating_mul(2).saturating_add(u64::from(self.is_resolved))
    }
}

impl Row for Login {
    const KIND: Kind = Kind::Login;

    fn name(&self) -> String {
        self.id.to_string()
    }
}

impl Intent {
    pub fn monitoring(&self) -> &Monitoring {
        &self.served.monitoring
    }
}
