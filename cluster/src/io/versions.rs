//! The errors of rollbacks, and of commands on the versions of secrets and configs.

use alloc::string::String;

use crate::intent::model::object::ObjectName;
use crate::intent::model::service::restrictions::Restrictions;
use crate::name::Name;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    #[error("version {number} of {what} {name} was destroyed")]
    Destroyed { what: &'static str, name: ObjectName, number: u64 },
    #[error("version {number} of {what} {name} is no longer stored, or has not reached this node yet")]
    Missing { what: &'static str, name: ObjectName, number: u64 },
    #[error(
        "version {number} is the current version of {what} {name}: replace it first with `shoal {what} update {name} \
         FILE`"
    )]
    Current { what: &'static str, name: ObjectName, number: u64 },
    #[error(
        "version {number} of {what} {name} is still in use by the following services: {services}; wait until their \
         updates have completed, or give them new contents with `shoal {what} update {name} FILE`"
    )]
    InUse {
        what: &'static str,
        name: ObjectName,
        number: u64,
        /// The names of the services, separated by commas.
        services: String,
    },
    #[error(
        "another deployment or rollback has changed stack {0} in the meantime: wait until it has finished, and run the \
         command again"
    )]
    Superseded(ObjectName),
    #[error("cannot roll back stack {stack}, so nothing was changed: {reason}; deploy the earlier files instead")]
    Irreversible { stack: ObjectName, reason: String },
    #[error(
        "cannot roll back stack {stack}: another command has changed service {service} since the deployment, and the \
         rollback would undo that too; find the version before the deployment with `shoal service history {service}`, \
         run `shoal service rollback --to VERSION {service}` and repeat this command, or deploy the earlier files"
    )]
    ChangedSince { stack: ObjectName, service: Name },
    #[error("a rollback to version {version} would only widen access, so {kept}")]
    OnlyWidens { version: u64, kept: Restrictions },
}
