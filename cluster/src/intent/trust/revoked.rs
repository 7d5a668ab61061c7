//! Writes that are set aside: signed as by a manager, and not covered by the charter.
//!
//! They are known and passed on like all others, so that nodes can tell that they lack nothing, and count nowhere.
//! When the charter changes, writes move here and back. See `docs/protocol.md#the-role_log`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::authority::{mark, signatory};
use super::role_log::{Changed, RoleChange, RoleLog, Signatory, WriteHash};
use crate::crdt::{Dot, Version};
use crate::id::NodeId;
use crate::intent::conflict::{Conflict, Rival};
use crate::intent::key::{Key, Kind};
use crate::intent::{Entry, Intent};
use crate::limits::{MARKS_MAX, VERSIONS_MAX};
use crate::mutation::{self, Mutation};
use crate::wire::extension;

impl Intent {
    /// Returns who is a manager, and who was.
    pub fn role_log(&self) -> &RoleLog {
        &self.role_log
    }

    /// Returns as whom this node signs; none if it is a worker.
    pub fn signatory(&self) -> Option<Signatory> {
        let own = self.actor.node;
        let shares = self.role_log.manages(own, self.signer.is_manager());
        self.role_log.terms(own).next().or(shares.then_some(Signatory::Shared))
    }

    /// Returns the writes of one key that are set aside.
    pub fn aside(&self, key: &Key) -> &[Version] {
        self.aside.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns the keys of which writes are set aside.
    pub fn revoked_keys(&self) -> impl Iterator<Item = &Key> {
        self.aside.keys()
    }

    /// Returns all writes that are set aside, in order of key.
    pub fn revoked_entries(&self) -> impl Iterator<Item = Entry> {
        let all = self.aside.iter().flat_map(|(key, versions)| versions.iter().map(move |version| (key, version)));
        all.map(|(key, version)| Entry { key: key.clone(), version: version.clone() })
    }

    /// Returns what operators wrote on managers that were revoked after `since_ms`, and does not count.
    pub fn set_aside(&self, since_ms: u64) -> Vec<Conflict> {
        let is_recent = |version: &Version| {
            signatory(version).and_then(|by| self.role_log.revoked_at(&by)).is_some_and(|at| at.wall_ms > since_ms)
        };
        let of_operators = self.aside.iter().filter(|(key, _)| key.kind().is_some_and(Kind::is_written_by_operators));
        let conflicts = of_operators.filter_map(|(key, versions)| {
            // To remove what is not there changes nothing.
            let is_there = self.versions(key).iter().any(|version| version.value.is_some());
            let last = versions.iter().find(|version| is_recent(version))?;
            (is_there || last.value.is_some())
                .then(|| Conflict { key: key.clone(), versions: [Rival::from(last)].into() })
        });
        conflicts.collect()
    }

    /// Makes an act of the charter.
    pub fn write_act(&mut self, wall_ms: u64, act: &RoleChange) -> Entry {
        self.write(wall_ms, Key::of(Kind::RoleLog, ""), Some(extension::encode(act)))
    }

    /// Ends a seat, or the use of the shared key: what is here of it goes on counting. Returns none, and writes
    /// nothing, if it has made more acts than one can list.
    pub fn revoke(&mut self, wall_ms: u64, of: Signatory, for_good: bool) -> Option<Vec<Entry>> {
        let acts = Some(self.role_log.acts(Some(of))).filter(|acts| acts.len() <= MARKS_MAX)?;
        let writes = self.registers.iter().filter(|(key, _)| key.kind() != Some(Kind::RoleLog));
        let writes = writes.flat_map(|(key, register)| register.versions().iter().map(move |version| (key, version)));
        let marks: Vec<WriteHash> =
            writes.filter(|(_, it)| signatory(it) == Some(of)).map(|(key, it)| mark(key, it)).collect();
        let mut entries: Vec<Entry> =
            marks.chunks(MARKS_MAX).map(|page| self.write_act(wall_ms, &RoleChange::Page(page.to_vec()))).collect();
        let pages = entries.iter().map(|page| mark(&page.key, &page.version)).collect();
        entries.push(self.write_act(wall_ms, &RoleChange::Revoke { of, for_good, acts, pages }));
        Some(entries)
    }

    /// Returns the acts by which another node decides alike who is a manager, the most important first.
    pub(crate) fn keys_of_acts(&self) -> impl Iterator<Item = Key> {
        self.role_log.acts(None).into_iter().chain(self.role_log.pages()).map(|mark| Key::of(Kind::RoleLog, mark))
    }

    /// Returns `true` if services are still served whose last write was set aside: what it had replaced is on its way
    /// from other nodes.
    pub(crate) fn holds_over(&self) -> bool {
        !self.held_over.is_empty()
    }

    /// Lets go of those.
    pub(crate) fn end_holding_over(&mut self) {
        for key in core::mem::take(&mut self.held_over) {
            self.refresh(&key);
        }
    }

    /// Returns the authors of writes that were set aside since the last call, by a revocation.
    pub(crate) fn take_overruled(&mut self) -> BTreeSet<NodeId> {
        core::mem::take(&mut self.overruled)
    }

    /// Returns `true` if a write is one that counts, unless it is overwritten.
    pub fn counts(&self, key: &Key, version: &Version) -> bool {
        let Some(by) = signatory(version).filter(|_| key.kind() != Some(Kind::RoleLog)) else { return true };
        // What a job has done on a node is that node's to say, as a worker too.
        let is_own = || {
            key.kind() == Some(Kind::Completions) && by != Signatory::Shared && {
                Entry { key: key.clone(), version: version.clone() }.is_of_its_author()
            }
        };
        self.role_log.counts(&by, || mark(key, version)) || is_own() || mutation::on(Mutation::CutIgnored)
    }

    /// Returns `true` if a write must not even be kept: it contests what was closed, or would keep this binary from
    /// starting.
    pub(crate) fn is_barred(&self, Entry { key, version }: &Entry) -> bool {
        match act_of(key, version) {
            Some((by, act)) => self.role_log.bars(&by, &mark(key, version), &act),
            None => key.kind() == Some(Kind::Format) && !self.counts(key, version),
        }
    }

    /// Keeps a write that does not count, unless one that does had seen it. Returns `true` if it is new here.
    pub(crate) fn revoke_write(&mut self, key: Key, version: Version) -> bool {
        let dot = version.dot;
        let is_seen = self.versions(&key).iter().any(|held| held.dot == dot || held.context.covers(&dot));
        if is_seen || self.aside(&key).iter().any(|held| held.dot == dot) {
            return false;
        }
        if signatory(&version).is_some_and(|by| self.role_log.revoked_at(&by).is_some()) && version.value.is_some() {
            self.overruled.insert(dot.actor.node);
        }
        self.bytes += version.weight() + key.name.len();
        self.dots.entry((dot.actor, dot.counter)).or_insert_with(|| key.clone());
        let versions = self.aside.entry(key.clone()).or_default();
        versions.insert(versions.partition_point(|held| held.stamp > version.stamp), version);
        let surplus: Vec<Dot> = versions.iter().skip(VERSIONS_MAX).map(|held| held.dot).collect();
        self.take_revoked(&key, |_, held| surplus.contains(&held.dot));
        self.changes += 1;
        !surplus.contains(&dot)
    }

    /// Takes out those of a key's writes that are set aside for which `goes` is true.
    pub(crate) fn take_revoked(&mut self, key: &Key, goes: impl Fn(&Self, &Version) -> bool) -> Vec<Version> {
        let Some(mut versions) = self.aside.remove(key) else { return Vec::new() };
        let taken: Vec<Version> = versions.extract_if(.., |version| goes(self, version)).collect();
        for version in &taken {
            self.bytes -= version.weight() + key.name.len();
            let place = (version.dot.actor, version.dot.counter);
            if self.dots.get(&place) == Some(key) && !self.versions(key).iter().any(|held| held.dot == version.dot) {
                self.dots.remove(&place);
            }
        }
        if !versions.is_empty() {
            self.aside.insert(key.clone(), versions);
        }
        taken
    }

    /// Takes an act into the charter, and lets all writes follow.
    pub(crate) fn follow_act(&mut self, key: &Key, version: &Version) {
        let Some((by, act)) = act_of(key, version) else { return };
        if self.role_log.add(mark(key, version), by, version.stamp, act) == Changed::Anyhow {
            for barred in self.role_log.barred() {
                let key = Key::of(Kind::RoleLog, barred);
                self.role_log.forget(&barred);
                let versions = self.versions(&key).to_vec();
                self.forget(&key, &versions);
            }
            self.cut();
        }
        for key in self.aside.keys().cloned().collect::<Vec<_>>() {
            for version in self.take_revoked(&key, |intent, version| intent.counts(&key, version)) {
                self.join(Entry { key: key.clone(), version });
            }
        }
    }

    /// Sets aside what counts no longer.
    fn cut(&mut self) {
        let cut: Vec<Entry> = self.entries().filter(|entry| !self.counts(&entry.key, &entry.version)).collect();
        for Entry { key, version } in cut {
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

fn act_of(key: &Key, version: &Version) -> Option<(Signatory, RoleChange)> {
    let value = version.value.as_ref().filter(|_| key.kind() == Some(Kind::RoleLog))?;
    Some((signatory(version)?, extension::decode(value).ok()?.0))
}
