//! The commands for alerts, for grants and for the logins of the dashboard.

use alloc::string::String;

use crate::id::ObjectId;
use crate::intent::model::access::Grant;
use crate::intent::model::monitoring::{Login, SentAlert};
use crate::intent::model::object::ObjectName;
use crate::signer::vault::Plain;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MonitoringCommand {
    AddReceiver(NewReceiver),
    /// Remove a receiver, together with the record of what it was sent.
    RemoveReceiver(ObjectName),
    /// Record that a receiver has accepted an alert.
    RecordAlert(SentAlert),
    /// Record the result of a request to a receiver.
    RecordDelivery {
        receiver: ObjectId,
        /// `None` if the request has succeeded.
        error: Option<String>,
        /// The pause that the receiver has asked for, or 0.
        retry_after_ms: u64,
    },
    AddLogin(Login),
    /// Remove one login, or all logins if the id is `None`.
    RemoveLogins(Option<ObjectId>),
    AddGrant(Grant),
    /// Remove the grants with this name, and their logins.
    RemoveGrants(ObjectName),
}

/// A [`Receiver`](crate::intent::model::monitoring::Receiver) whose URL is not encrypted yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewReceiver {
    /// A random id, which the caller generates.
    pub id: ObjectId,
    pub name: ObjectName,
    pub format: String,
    pub host: String,
    pub url: Plain,
    pub delay_ms: u64,
}
