//! Runs the core of the previous release next to the current core.
//!
//! Only a build with the feature `previous` has that core, because it needs the repository's history.

#[cfg(feature = "previous")]
mod adapter;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;

use shoal_cluster::{Action, Command, CommandError, Input, Instant, NodeId, Now, ObjectId, Receipt};

#[cfg(feature = "previous")]
pub(crate) use self::adapter::restore;

/// The methods with which the world drives the released core, and with which the checkers read its state.
pub(crate) trait Released: Debug {
    fn handle(&mut self, now: Now, input: Input);

    /// Applies an operator's command.
    fn apply(&mut self, now: Now, command: Command) -> Result<Receipt, CommandError>;

    /// Returns the next action to carry out.
    fn poll(&mut self) -> Option<Action>;

    /// Returns the time of the core's next timeout.
    fn poll_timeout(&self) -> Instant;

    /// Returns the records that a restart needs.
    fn snapshot(&self) -> Vec<Vec<u8>>;

    fn incarnation(&self) -> u64;

    /// Returns the epoch of the core's writes and reports.
    fn epoch(&self) -> u64;

    /// Returns `true` if the node is about to leave the cluster.
    fn is_leaving(&self) -> bool;

    /// Returns the address that the core has for a member.
    fn address_of(&self, node: &NodeId) -> Option<SocketAddr>;

    /// Returns the addresses of the members that the core considers to be up.
    fn up(&self) -> BTreeMap<NodeId, SocketAddr>;

    /// Returns the digests of the core's intent and plan.
    fn digests(&self) -> ([u8; 32], [u8; 32]);

    /// Returns `true` if the core has the complete contents of a secret or config.
    fn has_bytes(&self, object: &ObjectId) -> bool;
}

#[cfg(not(feature = "previous"))]
pub(crate) fn restore(
    _: NodeId,
    _: &shoal_cluster::Config,
    _: [u8; 32],
    _: Now,
    _: &[Vec<u8>],
) -> Result<Box<dyn Released>, shoal_cluster::RestoreError> {
    panic!("this run needs a build with `--features previous`")
}
