//! Roles, keys, certificates and revocation: the rules that decide which writes are accepted.

pub(crate) mod authority;
pub mod credentials;
pub mod keyring;
pub mod removal;
pub(crate) mod revoked;
pub mod role_log;
pub(super) mod witness;
