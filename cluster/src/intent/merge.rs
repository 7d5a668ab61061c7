//! Adds versions to registers and removes them, keeping all indexes and derived state consistent.

use super::key::{Key, Kind};
use super::{Entry, Intent};
use crate::crdt::{Register, Version};
use crate::limits::INTENT_BYTES_MAX;
use crate::mutation::{self, Mutation};

impl Intent {
    /// Checks that an entry from another node is within the limits and that its author may write it.
    ///
    /// The stamp is deliberately not checked, so that a wrong clock cannot keep a write from replicating.
    pub(crate) fn admit(&self, entry: &Entry) -> Result<(), &'static str> {
        if entry.version.check().is_err() || !entry.key.is_bounded() || !entry.cannot_replace_role_change() {
            return Err("an entry is malformed or exceeds a limit");
        }
        if self.bytes.saturating_add(entry.weight()) > INTENT_BYTES_MAX {
            return Err("the intent size limit is reached");
        }

        if !mutation::on(Mutation::SignaturesIgnored) && !entry.has_valid_proof(&*self.signer) {
            return Err("an entry's author may not write it");
        }

        Ok(())
    }

    /// Merges one version into its register, or stores it as a revoked write if the role log does not accept it.
    ///
    /// Returns `true` only if the version was newly stored as a revoked write.
    pub(super) fn join(&mut self, entry: Entry) -> bool {
        let is_dropped = mutation::on(Mutation::UnknownDropped) && entry.key.kind().is_none();
        if is_dropped || self.is_barred(&entry) {
            return false;
        }
        let Entry { key, version } = entry;
        if !self.is_accepted(&key, &version) {
            return self.revoke_write(key, version);
        }

        // If a superseded tombstone had removed this version, restore the tombstone instead.
        let version = self.superseded_tombstone_over(&key, &version).unwrap_or(version);
        // Drop the revoked writes that this version replaces.
        self.take_revoked(&key, |_, revoked| revoked.dot == version.dot || version.context.covers(&revoked.dot));

        let role_change = (key.kind() == Some(Kind::RoleLog)).then(|| version.clone());
        let tombstone = version.value.is_none().then(|| version.clone());
        let dot = version.dot;
        let weight = version.weight() + key.name.len();

        let register = self.registers.entry(key.clone()).or_default();
        let joined = register.join(version);
        if joined.added {
            self.sum.add(&key, register.versions().iter().find(|held| held.dot == dot));
            self.dots.insert((dot.actor, dot.counter), key.clone());
            self.bytes += weight;
        }
        for removed in &joined.removed {
            self.sum.remove(&key, removed);
            self.bytes -= removed.weight() + key.name.len();
            if removed.dot != dot || !joined.added {
                self.dots.remove(&(removed.dot.actor, removed.dot.counter));
            }
        }

        // Keep the tombstones that lost, in case the write that overwrote them is revoked later.
        if let Some(tombstone) = tombstone
            && !self.versions(&key).contains(&tombstone)
        {
            self.keep_superseded(&key, tombstone);
        }
        for tombstone in joined.removed.iter().filter(|removed| removed.value.is_none()) {
            self.keep_superseded(&key, tombstone.clone());
        }

        if joined.added || !joined.removed.is_empty() {
            self.held_over.remove(&key);
            self.refresh(&key);
        }
        if joined.added
            && let Some(role_change) = role_change
        {
            self.apply_role_change(&key, &role_change);
        }

        false
    }

    /// Removes versions from a register without writing a tombstone.
    pub(super) fn forget(&mut self, key: &Key, versions: &[Version]) {
        let Some(register) = self.registers.get_mut(key) else { return };
        for version in versions {
            register.forget(&version.dot);
            self.sum.remove(key, version);
            self.bytes -= version.weight() + key.name.len();
            self.dots.remove(&(version.dot.actor, version.dot.counter));
        }

        self.refresh(key);
        if self.versions(key).is_empty() {
            self.registers.remove(key);
        }
    }

    /// Updates all state that is derived from a register.
    pub(super) fn refresh(&mut self, key: &Key) {
        let empty = Register::default();
        let register = self.registers.get(key).unwrap_or(&empty);

        let is_own = |version: &Version| version.dot.actor.node == self.actor.node;
        let ignores_others = mutation::on(Mutation::VerdictNotJoined) && key.kind() == Some(Kind::Verdict);
        if (!ignores_others || register.versions().iter().any(is_own)) && !self.held_over.contains(key) {
            self.served.refresh(key, register);
        }

        self.conflicted.refresh(key, register);
        self.tombstones.refresh(key, register);

        if matches!(key.kind(), Some(Kind::Volume | Kind::VolumeData)) {
            self.refresh_created_volume(key);
        }
        self.changes += 1;
        if key.kind().is_some_and(|kind| {
            kind.is_trust_data()
                || matches!(
                    kind,
                    Kind::Secret | Kind::Part | Kind::ContentVersion | Kind::HttpsCertificate | Kind::BackupSchedule
                )
        }) {
            self.trust_changes += 1;
        }
        let service = |(id, _)| self.served.service(&id);
        match key.kind() {
            // The plan does not depend on the progress of a rollout, which is written once for each slot.
            Some(Kind::Completions)
                if key.completions_of().and_then(service).is_some_and(|it| !it.spec.mode.is_job()) => {}
            Some(
                Kind::Service
                | Kind::Node
                | Kind::Volume
                | Kind::Completions
                | Kind::Runs
                | Kind::Format
                | Kind::RoleLog,
            ) => self.spec_changes += 1,
            Some(Kind::Block) => self.block_changes += 1,
            Some(Kind::Verdict) => {
                self.verdict_changes += 1;
                if let Some(service) = self.served.affected_by_verdict(key) {
                    self.refresh(&service);
                }
            }
            _ => {}
        }
    }
}
