//! Runs the cores of past releases next to the current core.
//!
//! The adapters use the current core's input and output types. Each core has its own cargo feature. A script whose
//! core is missing must be skipped, because it would test something else on the current core.

#[cfg(feature = "bridge")]
mod bridge;
#[cfg(feature = "core-9c62f4a")]
mod format_1;
#[cfg(feature = "core-ae806ba")]
mod format_15;
#[cfg(feature = "core-f19d1018")]
mod format_16;
#[cfg(feature = "core-4bc2934")]
mod format_5;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;

use shoal_cluster::{
    Action, Command, CommandError, Config, Input, Instant, NodeId, Now, ObjectId, Receipt, RestoreError, ServiceId,
};

use crate::options::Release;

/// The releases up to this format have known bugs that the checkers excuse. Later releases must pass every check.
pub(crate) const EARLY_FORMAT_MAX: u16 = Release::Format5.format();

/// The methods with which the world drives a released core, and with which the checkers read its state.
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

    /// Returns the newest format that the core can read.
    fn format(&self) -> u16;

    /// Returns the node that the core's plan assigns a slot to.
    fn assignment(&self, slot: (ServiceId, u32)) -> Option<NodeId>;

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

    /// Returns `true` if the core has received only a part of the newest edition of some report.
    fn has_partial_report(&self) -> bool;

    /// Returns `true` if the core has the complete contents of a secret or config.
    fn has_bytes(&self, object: &ObjectId) -> bool;
}

/// Restores a released core from a node's records, whichever core wrote them.
type Restore = fn(NodeId, &Config, [u8; 32], Now, &[Vec<u8>]) -> Result<Box<dyn Released>, RestoreError>;

/// The cores that this build includes.
const BUILT: &[(Release, Restore)] = &[
    #[cfg(feature = "core-9c62f4a")]
    (Release::Format1, format_1::restore),
    #[cfg(feature = "core-4bc2934")]
    (Release::Format5, format_5::restore),
    #[cfg(feature = "core-ae806ba")]
    (Release::Format15, format_15::restore),
    #[cfg(feature = "core-f19d1018")]
    (Release::Format16, format_16::restore),
];

/// Returns the function that restores a release's core, or `None` if this build lacks the core.
pub(crate) fn restorer(release: Release) -> Option<Restore> {
    BUILT.iter().find(|(built, _)| *built == release).map(|(_, restore)| *restore)
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::Release;

    #[test]
    fn every_release_can_be_simulated() {
        let lines = include_str!("../../releases.txt").lines().filter(|line| !line.starts_with('#'));
        let listed: Vec<&str> = lines.map(|line| line.split_once(' ').unwrap().1).collect();
        let simulated: Vec<String> = Release::value_variants()
            .iter()
            .map(|release| format!("{} {}", release.name(), release.format()))
            .collect();
        assert_eq!(simulated, listed);
    }
}
