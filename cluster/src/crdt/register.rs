//! A multi-value register keeps concurrent writes side by side, and every node picks the same winner among them.
//!
//! It works like `MVReg` from the `crdts` crate, but each write stores its dot separately from its context. Versions
//! can therefore be sent individually and in any order. Joining drops every version that the author of another version
//! had seen. The join is idempotent, commutative and associative while at most [`VERSIONS_MAX`] versions are
//! concurrent.

use alloc::vec::Vec;
use core::cmp::Ordering;

use serde::{Deserialize, Serialize};

use super::{Context, Dot};
use crate::clock::Stamp;
use crate::limits::{CONTEXT_ACTORS_MAX, VALUE_BYTES_MAX, VERSIONS_MAX};
use crate::mutation::{self, Mutation};
use crate::signer::AuthorProof;

/// One write to a register.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub dot: Dot,
    /// The writes to this register that the author had seen and therefore overwrote.
    pub context: Context,
    /// The time of the write on the author's hybrid clock.
    pub stamp: Stamp,
    /// The encoded value, or `None` for a tombstone.
    #[serde(with = "serde_bytes")]
    pub value: Option<Vec<u8>>,
    /// The author's signature over the key and all other fields.
    pub proof: AuthorProof,
}

/// A version exceeds a limit or contradicts itself. It must not be joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    #[error("a version's counter is zero")]
    Counter,
    /// The context covers the version's own dot.
    #[error("a version overwrites itself")]
    Itself,
    #[error("a version's value is too large")]
    Length,
    #[error("a version's context has too many actors")]
    Context,
}

impl Version {
    /// Checks the limits and invariants that decoding does not enforce.
    pub fn check(&self) -> Result<(), VersionError> {
        if self.dot.counter == 0 {
            return Err(VersionError::Counter);
        }
        if self.context.covers(&self.dot) {
            return Err(VersionError::Itself);
        }
        if self.context.len() > CONTEXT_ACTORS_MAX {
            return Err(VersionError::Context);
        }
        if self.value.as_ref().is_some_and(|value| value.len() > VALUE_BYTES_MAX) {
            return Err(VersionError::Length);
        }

        Ok(())
    }

    /// Returns the approximate size in bytes, which is never less than the encoded size.
    pub fn weight(&self) -> usize {
        let context = self.context.len() * 64;
        192 + context + self.value.as_ref().map_or(0, Vec::len)
    }

    /// Returns `true` if this version's author had seen `other`.
    ///
    /// An honest write has a later stamp than everything that its author had seen. The stamp is checked too, because
    /// two forged versions could otherwise overwrite each other.
    pub(crate) fn overwrites(&self, other: &Self) -> bool {
        self.context.covers(&other.dot) && self.order(other) == Ordering::Less
    }

    /// Sorts later stamps first. Ties are broken by dot, so the order is total.
    fn order(&self, other: &Self) -> Ordering {
        let rank = |version: &Self| (version.stamp, version.dot.actor, version.dot.counter);
        rank(other).cmp(&rank(self))
    }
}

/// The effect of joining a version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Joined {
    /// Whether the version is new in the register.
    pub added: bool,
    /// The versions that were dropped, because they were overwritten or exceeded [`VERSIONS_MAX`].
    pub removed: Vec<Version>,
}

/// The surviving versions of one key, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Register {
    versions: Vec<Version>,
}

impl Register {
    /// Adds a version and drops the versions that it overwrites. A version that is already overwritten is ignored.
    pub fn join(&mut self, version: Version) -> Joined {
        if let Some(twin) = self.versions.iter().position(|held| held.dot == version.dot) {
            return self.join_twin(twin, version);
        }
        if self.versions.iter().any(|held| held.overwrites(&version)) {
            return Joined::default();
        }

        let (mut removed, mut kept): (Vec<_>, Vec<_>) =
            self.versions.drain(..).partition(|held| version.overwrites(held));
        let place = kept.partition_point(|held| held.order(&version) == Ordering::Less);
        // Most registers never hold a second version, so do not allocate spare capacity.
        kept.reserve_exact(1);
        let dot = version.dot;
        kept.insert(place, version);

        let versions_max = if mutation::on(Mutation::RivalDropped) { 1 } else { VERSIONS_MAX };
        removed.extend(kept.drain(kept.len().min(versions_max)..));
        let added = kept.iter().any(|held| held.dot == dot);
        removed.retain(|version| version.dot != dot);

        self.versions = kept;
        Joined { added, removed }
    }

    /// Joins a version whose dot is already in the register. If the two differ, their author is faulty or malicious,
    /// and the greater content wins on every node.
    fn join_twin(&mut self, twin: usize, version: Version) -> Joined {
        let content = |version: &Version| {
            let context: Vec<_> = version.context.iter().collect();
            (version.stamp, version.value.clone(), context, version.proof)
        };
        if content(&version) <= content(&self.versions[twin]) {
            return Joined::default();
        }

        let replaced = self.versions.remove(twin);
        let mut joined = self.join(version);
        joined.removed.push(replaced);
        joined
    }

    /// Drops the version with this dot, if there is one, without leaving a tombstone.
    pub fn forget(&mut self, dot: &Dot) {
        self.versions.retain(|held| held.dot != *dot);
    }

    /// Returns the surviving versions, newest first.
    pub fn versions(&self) -> &[Version] {
        &self.versions
    }

    /// Returns the version with a value that has the latest stamp. Ties go to the greatest dot.
    ///
    /// A tombstone removes only the versions that its author had seen and never wins over a concurrent value. Nodes
    /// therefore agree on the winner even if they garbage-collect tombstones at different times.
    pub fn winner(&self) -> Option<&Version> {
        self.versions.iter().find(|version| version.value.is_some())
    }

    /// Returns the context for a new write that overwrites all current versions.
    pub fn context(&self) -> Context {
        let mut current = Context::default();
        for version in &self.versions {
            current.add(version.dot);
        }

        let mut context = current.clone();
        for version in &self.versions {
            context.merge(&version.context);
        }

        context.cut(CONTEXT_ACTORS_MAX, &current);
        context
    }
}
