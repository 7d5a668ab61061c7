//! The commands for the certificates of the HTTPS proxy.

use alloc::boxed::Box;
use alloc::string::String;

use crate::intent::model::certificates::zones::{TxtRecord, Zone};
use crate::intent::model::certificates::{AcmeSettings, Certificate, Order, Registration, SuggestedRenewal};
use crate::signer::vault::Plain;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateCommand {
    Configure(AcmeSettings),
    /// Store an account that the CA has confirmed.
    StoreAccount {
        thumbprint: String,
        key: Plain,
        /// The number of revoked manager terms that cannot know the key.
        revocations: u64,
        registration: Box<Registration>,
    },
    /// Remove the account at a CA that no longer accepts its key, unless it has another key by now.
    RemoveAccount {
        directory: String,
        thumbprint: String,
    },
    /// Add or replace a zone.
    WriteZone(Zone),
    RemoveZone(String),
    WriteTxtRecord(Box<TxtRecord>),
    RemoveTxtRecord(Box<TxtRecord>),
    /// Store a root for the internal CA. An existing root is kept unless `replace` is set.
    CreateRoot {
        certificate_pem: String,
        key: Plain,
        replace: bool,
    },
    SuggestRenewal(SuggestedRenewal),
    /// Write an order. The command fails if the record has changed since `order.write`.
    WriteOrder {
        order: Box<Order>,
        /// The private key of an order that has just been opened.
        key: Option<Plain>,
    },
    /// Record the facts about a certificate in a secret.
    Describe(Box<Certificate>),
    /// Store a certificate from a CA, together with its chain and private key.
    Store {
        certificate: Box<Certificate>,
        pem: Plain,
    },
    /// Remove the records that [`crate::plan::certificates::Unneeded`] lists.
    RemoveUnneeded,
}
