//! The commands for the certificates of the HTTPS proxy.

use alloc::boxed::Box;
use alloc::string::String;

use crate::intent::model::certificates::{AcmeSettings, Certificate, Order};
use crate::signer::vault::Plain;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateCommand {
    Configure(AcmeSettings),
    /// Store an account key, unless the cluster already has a usable account.
    CreateAccount {
        thumbprint: String,
        key: Plain,
    },
    /// Write an order. The command fails if the record has changed since `order.write`.
    WriteOrder {
        order: Box<Order>,
        /// The private key of an order that has just been opened.
        key: Option<Plain>,
    },
    /// Record the facts about a certificate in a secret.
    Describe(Box<Certificate>),
    /// Store a certificate from an ACME CA, together with its chain and private key.
    Store {
        certificate: Box<Certificate>,
        pem: Plain,
    },
    /// Remove the records that [`crate::plan::certificates::Unneeded`] lists.
    RemoveUnneeded,
}
