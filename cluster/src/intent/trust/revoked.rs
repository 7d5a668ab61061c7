//! Applies the role log to all other writes, and keeps the writes that it revokes.
//!
//! A *revoked write* is signed as a manager's write but is not accepted by the role log. Either its author's term was
//! revoked by a manager that had not received the write, or this node knows no valid grant of that term. Revoked
//! writes have no effect. They are still stored and forwarded, so that version vectors have no gaps.
//!
//! When the role log changes, writes move between the registers and the revoked writes in both directions. See
//! `docs/internals/trust.md#revoked-writes`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::authority::{signatory, write_hash};
use super::role_log::{Effect, RoleChange, RoleLog, Signatory, WriteHash};
use crate::crdt::{Dot, Version};
use crate::id::NodeId;
use crate::intent::conflict::{Conflict, ConflictingWrite};
use crate::intent::key::{Key, Kind};
use crate::intent::model::service::Service;
use crate::intent::{Entry, Intent};
use crate::limits::{VERSIONS_MAX, WRITE_HASHES_MAX};
use crate::mutation::{self, Mutation};
use crate::wire::extension;

impl Intent {
    pub fn role_log(&self) -> &RoleLog {
        &self.role_log
    }

    /// Returns the manager identity with which this node signs, or `None` if it is a worker.
    pub fn signatory(&self) -> Option<Signatory> {
        let own = self.actor.node;
        let is_manager = self.role_log.manages(own, self.signer.is_manager());
        self.role_log.terms(own).next().or(is_manager.then_some(Signatory::Shared))
    }

    /// Returns the revoked writes of one key, newest first.
    pub fn revoked_versions(&self, key: &Key) -> &[Version] {
        self.revoked.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns `true` if a write was signed in a manager term that is known to be revoked or invalid.
    pub(crate) fn is_of_revoked_term(&self, version: &Version) -> bool {
        signatory(version).is_some_and(|by| by != Signatory::Shared && self.role_log.revoked_at(&by).is_some())
    }

    /// Returns the keys that have revoked writes.
    pub fn revoked_keys(&self) -> impl Iterator<Item = &Key> {
        self.revoked.keys()
    }

    /// Returns all revoked writes, sorted by key.
    pub fn revoked_entries(&self) -> impl Iterator<Item = Entry> {
        let all = self.revoked.iter().flat_map(|(key, versions)| versions.iter().map(move |version| (key, version)));
        all.map(|(key, version)| Entry { key: key.clone(), version: version.clone() })
    }

    /// Returns the operators' changes that were lost because their manager was revoked after `since_ms`. Only the
    /// newest revoked write of each object is listed.
    pub fn revoked_writes(&self, since_ms: u64) -> Vec<Conflict> {
        let is_recent = |version: &Version| {
            signatory(version).and_then(|by| self.role_log.revoked_at(&by)).is_some_and(|at| at.wall_ms > since_ms)
        };

        let mut conflicts = Vec::new();
        for (key, versions) in &self.revoked {
            if !key.kind().is_some_and(Kind::is_written_by_operators) {
                continue;
            }
            let Some(newest) = versions.iter().find(|version| is_recent(version)) else { continue };

            // Nothing was lost if the revoked write removed an object that does not exist.
            let exists = self.versions(key).iter().any(|version| version.value.is_some());
            if exists || newest.value.is_some() {
                conflicts.push(Conflict { key: key.clone(), versions: [ConflictingWrite::from(newest)].into() });
            }
        }

        conflicts
    }

    /// Appends a change to the role log. Signing replaces the empty key with the hash of the change.
    pub fn write_role_change(&mut self, wall_ms: u64, change: &RoleChange) -> Entry {
        self.write(wall_ms, Key::of(Kind::RoleLog, ""), Some(extension::encode(change)))
    }

    /// Ends a manager term or the use of the shared key. The signatory's writes that this node has remain accepted.
    ///
    /// Returns `None` and writes nothing if the signatory has made more role changes than a revocation can list.
    pub fn revoke(
        &mut self,
        wall_ms: u64,
        of: Signatory,
        for_good: bool,
        mut witnesses: Vec<Signatory>,
    ) -> Option<Vec<Entry>> {
        let role_changes = self.role_log.changes_by(Some(of));
        if role_changes.len() > WRITE_HASHES_MAX {
            return None;
        }

        // A witness takes the space of three hashes.
        witnesses.truncate((WRITE_HASHES_MAX - role_changes.len()) / 3);

        let mut kept_writes: Vec<WriteHash> = Vec::new();
        for (key, register) in self.registers.iter().filter(|(key, _)| key.kind() != Some(Kind::RoleLog)) {
            let signed = register.versions().iter().filter(|version| signatory(version) == Some(of));
            kept_writes.extend(signed.map(|version| write_hash(key, version)));
        }

        // The list may not fit into one entry, so it is written as pages that the revocation refers to.
        let mut entries = Vec::new();
        for page in kept_writes.chunks(WRITE_HASHES_MAX) {
            entries.push(self.write_role_change(wall_ms, &RoleChange::Page(page.to_vec())));
        }
        let pages = entries.iter().map(|page| write_hash(&page.key, &page.version)).collect();

        let revocation = RoleChange::Revoke { of, for_good, acts: role_changes, pages, witnesses };
        entries.push(self.write_role_change(wall_ms, &revocation));
        Some(entries)
    }

    /// Returns the keys of the whole role log, most important first. A peer needs them to agree on who is a manager.
    pub(crate) fn role_log_keys(&self) -> impl Iterator<Item = Key> {
        self.role_log.changes_by(None).into_iter().chain(self.role_log.pages()).map(|hash| Key::of(Kind::RoleLog, hash))
    }

    /// Returns `true` if a service is still served although its only write was revoked. This gives repair time to
    /// fetch the previous version from other nodes.
    pub(crate) fn holds_over(&self) -> bool {
        !self.held_over.is_empty()
    }

    /// Returns `true` if this service is still served although its only write was revoked.
    pub fn is_held_over(&self, service: &Service) -> bool {
        self.held_over.contains(&Key::service(&service.spec.name))
    }

    /// Stops serving the services whose only write was revoked.
    pub(crate) fn end_holding_over(&mut self) {
        for key in core::mem::take(&mut self.held_over) {
            self.refresh(&key);
        }
    }

    /// Returns the nodes whose writes a revocation has affected since the last call.
    pub(crate) fn take_revoked_authors(&mut self) -> BTreeSet<NodeId> {
        core::mem::take(&mut self.overruled)
    }

    /// Returns `true` if the role log accepts a write. An accepted write can still be overwritten.
    pub fn is_accepted(&self, key: &Key, version: &Version) -> bool {
        // Role changes are validated by the role log itself, and workers' writes do not depend on it.
        if key.kind() == Some(Kind::RoleLog) {
            return true;
        }
        let Some(by) = signatory(version) else { return true };

        // A node may record its own job completions even as a worker, so these survive its demotion.
        let is_own_completion = || {
            key.kind() == Some(Kind::Completions)
                && by != Signatory::Shared
                && Entry { key: key.clone(), version: version.clone() }.is_allowed_for_worker()
        };

        self.role_log.accepts(&by, || write_hash(key, version))
            || is_own_completion()
            || mutation::on(Mutation::CutIgnored)
    }

    /// Returns `true` if a write must not be stored, not even as a revoked write.
    ///
    /// This applies to a role change that could dispute a closed revocation, and to an unaccepted write of the cluster
    /// format, which could prevent this binary from starting.
    pub(crate) fn is_barred(&self, entry: &Entry) -> bool {
        let Entry { key, version } = entry;
        match decode_role_change(key, version) {
            Some((by, change)) => self.role_log.bars(&by, &write_hash(key, version), &change),
            None => key.kind() == Some(Kind::Format) && !self.is_accepted(key, version),
        }
    }

    /// Stores a revoked write, unless an accepted write has already overwritten it. Returns `true` if it is new.
    pub(crate) fn revoke_write(&mut self, key: Key, version: Version) -> bool {
        let dot = version.dot;
        let is_seen = self.versions(&key).iter().any(|held| held.dot == dot || held.context.covers(&dot));
        if is_seen || self.revoked_versions(&key).iter().any(|held| held.dot == dot) {
            return false;
        }

        if signatory(&version).is_some_and(|by| self.role_log.revoked_at(&by).is_some()) && version.value.is_some() {
            self.overruled.insert(dot.actor.node);
        }

        self.bytes += version.weight() + key.name.len();
        self.dots.entry((dot.actor, dot.counter)).or_insert_with(|| key.clone());
        let versions = self.revoked.entry(key.clone()).or_default();
        versions.insert(versions.partition_point(|held| held.stamp > version.stamp), version);

        let surplus: Vec<Dot> = versions.iter().skip(VERSIONS_MAX).map(|held| held.dot).collect();
        self.take_revoked(&key, |_, held| surplus.contains(&held.dot));

        self.changes += 1;
        !surplus.contains(&dot)
    }

    /// Removes and returns the revoked writes of a key that match `filter`.
    pub(crate) fn take_revoked(&mut self, key: &Key, filter: impl Fn(&Self, &Version) -> bool) -> Vec<Version> {
        let Some(mut versions) = self.revoked.remove(key) else { return Vec::new() };
        let taken: Vec<Version> = versions.extract_if(.., |version| filter(self, version)).collect();

        for version in &taken {
            self.bytes -= version.weight() + key.name.len();
            let dot = (version.dot.actor, version.dot.counter);
            if self.dots.get(&dot) == Some(key) && !self.versions(key).iter().any(|held| held.dot == version.dot) {
                self.dots.remove(&dot);
            }
        }

        if versions.is_empty() {
            self.confirmed_gone.remove(key);
        } else {
            self.revoked.insert(key.clone(), versions);
        }
        taken
    }

    /// Adds a change to the role log, and then revokes or restores the writes that it affects.
    pub(crate) fn apply_role_change(&mut self, key: &Key, version: &Version) {
        let Some((by, change)) = decode_role_change(key, version) else { return };

        let is_revocation = matches!(change, RoleChange::Revoke { .. });
        let terms: Vec<Signatory> = if is_revocation { self.role_log.live_terms().collect() } else { Vec::new() };

        if self.role_log.add(write_hash(key, version), by, version.stamp, change) == Effect::MayRevoke {
            self.witnessed.terms.extend(terms.into_iter().filter(|term| !self.role_log.is_live(term)));
            for barred in self.role_log.barred() {
                let key = Key::of(Kind::RoleLog, barred);
                self.role_log.forget(&barred);
                let versions = self.versions(&key).to_vec();
                self.forget(&key, &versions);
            }
            self.revoke_unaccepted_writes();
        }

        // Restore the revoked writes that the role log accepts now.
        for key in self.revoked.keys().cloned().collect::<Vec<_>>() {
            for version in self.take_revoked(&key, |intent, version| intent.is_accepted(&key, version)) {
                self.join(Entry { key: key.clone(), version });
            }
        }
    }

    /// Moves all writes that the role log no longer accepts from the registers to the revoked writes.
    fn revoke_unaccepted_writes(&mut self) {
        let unaccepted: Vec<Entry> =
            self.entries().filter(|entry| !self.is_accepted(&entry.key, &entry.version)).collect();

        for Entry { key, version } in unaccepted {
            if let Some(by) = signatory(&version) {
                self.witnessed.writes.entry(by).or_default().push(write_hash(&key, &version));
            }
            if key.kind() == Some(Kind::Service) && version.value.is_some() && self.versions(&key).len() == 1 {
                self.held_over.insert(key.clone());
            }
            self.forget(&key, core::slice::from_ref(&version));
            if key.kind() != Some(Kind::Format) {
                self.revoke_write(key, version);
            }
        }
    }
}

/// Decodes a role change and its author. Returns `None` for any other write.
fn decode_role_change(key: &Key, version: &Version) -> Option<(Signatory, RoleChange)> {
    let value = version.value.as_ref().filter(|_| key.kind() == Some(Kind::RoleLog))?;
    Some((signatory(version)?, extension::decode(value).ok()?.0))
}
