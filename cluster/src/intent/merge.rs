//! Joining: how a version gets into its register, or out of it, with every index in step.

use alloc::vec::Vec;

use super::key::{Key, Kind};
use super::{Entry, Intent};
use crate::crdt::{Register, Version};
use crate::limits::INTENT_BYTES_MAX;
use crate::mutation::{self, Mutation};
use crate::signer::AuthorProof;

impl Intent {
    /// Checks an entry from outside against every bound, and whether its author may write it. Its stamp may be any: no
    /// clock keeps a write from the others.
    pub(super) fn admit(&self, entry: &Entry) -> Result<(), &'static str> {
        if entry.version.check().is_err() || !entry.key.is_bounded() || !entry.stands_alone() {
            return Err("an entry breaks a bound");
        }
        if self.bytes.saturating_add(entry.weight()) > INTENT_BYTES_MAX {
            return Err("the intent plane is full");
        }
        let forged = !mutation::on(Mutation::SignaturesIgnored) && !entry.is_vouched_for(&*self.signer);
        let is_early = self.has_older_members && matches!(entry.version.proof, AuthorProof::Manager(..));
        if forged || is_early { Err("an entry is by somebody who may not write it") } else { Ok(()) }
    }

    /// Joins one version into its register, or sets it aside. Returns `true` if it did that, and it was new there.
    pub(super) fn join(&mut self, entry: Entry) -> bool {
        if mutation::on(Mutation::UnknownDropped) && entry.key.kind().is_none() || self.is_barred(&entry) {
            return false;
        }
        let Entry { key, version } = entry;
        if !self.counts(&key, &version) {
            return self.revoke_write(key, version);
        }
        let version = self.shadow_over(&key, &version).unwrap_or(version);
        self.take_revoked(&key, |_, aside| aside.dot == version.dot || version.context.covers(&aside.dot));
        let act = (key.kind() == Some(Kind::RoleLog)).then(|| version.clone());
        let tombstone = version.value.is_none().then(|| version.clone());
        let (dot, weight) = (version.dot, version.weight() + key.name.len());
        let register = self.registers.entry(key.clone()).or_default();
        let joined = register.join(version);
        if joined.added {
            self.sum.add(&key, register.versions().iter().find(|held| held.dot == dot));
            self.dots.insert((dot.actor, dot.counter), key.clone());
            self.bytes += weight;
        }
        for left in &joined.removed {
            self.sum.remove(&key, left);
            self.bytes -= left.weight() + key.name.len();
            if left.dot != dot || !joined.added {
                self.dots.remove(&(left.dot.actor, left.dot.counter));
            }
        }
        let overwritten = tombstone.iter().filter(|it| !self.versions(&key).contains(it)).chain(&joined.removed);
        for tombstone in overwritten.filter(|it| it.value.is_none()).cloned().collect::<Vec<_>>() {
            self.keep_superseded(&key, tombstone);
        }
        if joined.added || !joined.removed.is_empty() {
            self.held_over.remove(&key);
            self.refresh(&key);
        }
        act.iter().filter(|_| joined.added).for_each(|act| self.follow_act(&key, act));
        false
    }

    /// Drops versions without joining others, and keeps every index in step.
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

    /// Updates what is derived from a register.
    pub(super) fn refresh(&mut self, key: &Key) {
        let empty = Register::default();
        let register = self.registers.get(key).unwrap_or(&empty);
        let own = |version: &Version| version.dot.actor.node == self.actor.node;
        let unheard = mutation::on(Mutation::VerdictNotJoined) && key.kind() == Some(Kind::Verdict);
        if (!unheard || register.versions().iter().any(own)) && !self.held_over.contains(key) {
            self.served.refresh(key, register);
        }
        self.conflicted.refresh(key, register);
        self.tombstones.refresh(key, register);
        self.changes += 1;
        self.trust_changes += u64::from(key.kind().is_some_and(|kind| kind.is_of_trust() || kind == Kind::Part));
        match key.kind() {
            Some(Kind::Service | Kind::Node | Kind::Volume | Kind::Completions | Kind::Format | Kind::RoleLog) => {
                self.spec_changes += 1
            }
            Some(Kind::Block) => self.block_changes += 1,
            Some(Kind::Verdict) => self.verdict_changes += 1,
            _ => {}
        }
    }
}
