//! Runs the cores of past releases next to the current core.
//!
//! The adapter uses the current core's input and output types. Each core has its own cargo feature. A script whose
//! core is missing must be skipped, because it would test something else on the current core.

#![allow(clippy::duplicate_mod, reason = "the adapter is compiled once for each core")]

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;

use shoal_cluster::{
    Action, Command, CommandError, Config, Input, Instant, NodeId, Now, ObjectId, Receipt, RestoreError,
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

/// Defines what the adapter needs to know about a release: its crate as `old`, and the macro `static_if!`. The numbers
/// are the formats of this release and of all releases before it.
///
/// `static_if!(if FORMAT >= 5 { … } else { … })` compiles only the branch that applies, so the other branch may use
/// names that the release lacks.
#[allow(unused_macros, reason = "a build may have no released core")]
macro_rules! release {
    ($release:ident, $core:ident, [$($format:tt),+]) => {
        use $core as old;
        const _: () = assert!(old::plan::VERSION == super::Release::$release.format());

        macro_rules! static_if {
            $(
                (if FORMAT >= $format $then:block) => { $then };
                (if FORMAT >= $format $then:block else $otherwise:block) => { $then };
            )+
            (if FORMAT >= $newer:tt $then:block) => { static_if!(if FORMAT >= $newer {} else {}) };
            (if FORMAT >= $newer:tt $then:block else $otherwise:block) => {{
                const { assert!(FORMAT < $newer, "the condition names the format of a release") };
                $otherwise
            }};
        }
    };
}

#[cfg(feature = "core-9c62f4a")]
#[path = "released"]
mod format_1 {
    release!(Format1, core_9c62f4a, [1]);
    pub(super) mod adapter;
}

#[cfg(feature = "core-4bc2934")]
#[path = "released"]
mod format_5 {
    release!(Format5, core_4bc2934, [1, 5]);
    pub(super) mod adapter;
}

#[cfg(feature = "core-ae806ba")]
#[path = "released"]
mod format_15 {
    release!(Format15, core_ae806ba, [1, 5, 15]);
    pub(super) mod adapter;
}

#[cfg(feature = "core-f19d1018")]
#[path = "released"]
mod format_16 {
    release!(Format16, core_f19d1018, [1, 5, 15, 16]);
    pub(super) mod adapter;
}

#[cfg(feature = "core-177f28e5")]
#[path = "released"]
mod format_17 {
    release!(Format17, core_177f28e5, [1, 5, 15, 16, 17]);
    pub(super) mod adapter;
}

/// Restores a released core from a node's records, whichever core wrote them.
type Restore = fn(NodeId, &Config, [u8; 32], Now, &[Vec<u8>]) -> Result<Box<dyn Released>, RestoreError>;

/// The cores that this build includes.
const BUILT: &[(Release, Restore)] = &[
    #[cfg(feature = "core-9c62f4a")]
    (Release::Format1, format_1::adapter::restore),
    #[cfg(feature = "core-4bc2934")]
    (Release::Format5, format_5::adapter::restore),
    #[cfg(feature = "core-ae806ba")]
    (Release::Format15, format_15::adapter::restore),
    #[cfg(feature = "core-f19d1018")]
    (Release::Format16, format_16::adapter::restore),
    #[cfg(feature = "core-177f28e5")]
    (Release::Format17, format_17::adapter::restore),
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
        let listed: Vec<String> = lines.map(|line| line.split(' ').collect::<Vec<_>>()[1..3].join(" ")).collect();
        let simulated: Vec<String> = Release::value_variants()
            .iter()
            .map(|release| format!("{} {}", release.name(), release.format()))
            .collect();
        assert_eq!(simulated, listed);
    }
}
