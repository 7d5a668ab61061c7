//! The charter: who is a manager, and which writes count of those who are none any more.
//!
//! Input: acts, which are never overwritten, in any order. Output: the seats of managers and the cuts of revoked ones,
//! alike on every node with the same acts. See `docs/protocol.md#the-role_log`.

mod standing;
#[cfg(test)]
mod tests;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::clock::Stamp;
use crate::hash;
use crate::id::{NodeId, ObjectId};
use crate::wire;
use crate::wire::extension::Extensible;

/// The format that brought the charter, and all that builds on it: keys for each node, certificates that are renewed.
pub const ROLE_LOG_FORMAT: u16 = 5;

/// A hash that names one write.
pub type WriteHash = ObjectId;

/// As whom a manager signs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Signatory {
    /// With the key that the shoal was founded with, which all managers share before format 5.
    Shared,
    /// With its own key.
    ManagerTerm {
        /// The manager.
        node: NodeId,
        /// Tells apart the times that it was made one.
        term: u32,
    },
}

/// One act.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoleChange {
    /// Makes a node a manager.
    Grant {
        /// The node.
        node: NodeId,
        /// Its term.
        term: u32,
    },
    /// Ends a seat, or the use of the shared key. Of what was signed so, only what is listed counts from then on.
    Revoke {
        /// What ends.
        of: Signatory,
        /// Whether its node is out of the shoal, and not only demoted.
        for_good: bool,
        /// Its acts.
        acts: Vec<WriteHash>,
        /// The pages with its other writes.
        pages: Vec<WriteHash>,
    },
    /// Some of the writes that a revocation leaves in force.
    Page(Vec<WriteHash>),
    /// These were revoked, and no act of theirs that was not known then is heard any more.
    Close(Vec<Signatory>),
}

impl Extensible for RoleChange {}

/// An act, with who made it and when.
#[derive(Clone, Debug)]
struct Made {
    by: Signatory,
    stamp: Stamp,
    act: RoleChange,
}

/// All acts, and what follows from them.
#[derive(Clone, Debug, Default)]
pub struct RoleLog {
    acts: BTreeMap<WriteHash, Made>,
    pages: BTreeMap<WriteHash, Vec<WriteHash>>,
    /// Who has made any act, and whom any act would make a manager, whether that stands or not.
    authors: BTreeSet<Signatory>,
    named: BTreeSet<Signatory>,
    granted: BTreeSet<Signatory>,
    revoked: BTreeMap<Signatory, Revoked>,
    /// The pages that revocations which stand still lack.
    awaited: BTreeSet<WriteHash>,
}

/// What the revocations of one signatory leave of it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Revoked {
    /// When the first was made.
    stamp: Stamp,
    /// Its acts that all of them list, whether these have come yet or not, and those that stand.
    acts: BTreeSet<WriteHash>,
    /// The writes that all of them list; none while each lacks pages.
    cut: Option<BTreeSet<WriteHash>>,
    is_closed: bool,
}

/// How far an act has changed which writes count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Changed {
    /// No write counts less than before.
    Widened,
    /// Any may.
    Anyhow,
}

impl RoleLog {
    /// Takes in an act.
    pub(crate) fn add(&mut self, mark: WriteHash, by: Signatory, stamp: Stamp, act: RoleChange) -> Changed {
        let is_due = match &act {
            RoleChange::Page(marks) => {
                self.pages.insert(mark, marks.clone());
                return if self.awaited.contains(&mark) { self.weigh() } else { Changed::Widened };
            }
            // The usual one, by which a shoal grows: nothing else depends on it.
            &RoleChange::Grant { node, term } => {
                let term = Signatory::ManagerTerm { node, term };
                self.named.insert(term);
                let is_plain = self.is_live(&by) && !self.authors.contains(&term);
                if is_plain {
                    self.granted.insert(term);
                }
                !is_plain
            }
            RoleChange::Revoke { .. } | RoleChange::Close(_) => true,
        };
        self.authors.insert(by);
        self.acts.insert(mark, Made { by, stamp, act });
        if is_due && (by == Signatory::Shared || self.named.contains(&by)) { self.weigh() } else { Changed::Widened }
    }

    /// Forgets an act that is [barred](Self::bars).
    pub(crate) fn forget(&mut self, mark: &WriteHash) {
        self.acts.remove(mark);
    }

    /// Returns `true` if a signatory may write now.
    pub fn is_live(&self, who: &Signatory) -> bool {
        self.was_granted(who) && !self.revoked.contains_key(who)
    }

    /// Returns the seats in which a node may write now.
    pub fn terms(&self, node: NodeId) -> impl Iterator<Item = Signatory> {
        self.granted.range(terms(node)).filter(|term| !self.revoked.contains_key(term)).copied()
    }

    /// Returns the nodes that have a seat, in order; one that has several comes as often.
    pub fn managers(&self) -> impl Iterator<Item = NodeId> {
        self.granted.iter().filter(|term| !self.revoked.contains_key(term)).filter_map(Signatory::node)
    }

    /// Returns `true` if a node is a manager. `has_shared_key` counts until it gets a seat, or that key is revoked.
    pub fn manages(&self, node: NodeId, has_shared_key: bool) -> bool {
        let is_untouched = || self.is_live(&Signatory::Shared) && self.granted.range(terms(node)).next().is_none();
        self.terms(node).next().is_some() || has_shared_key && is_untouched()
    }

    /// Returns who was revoked.
    pub fn revoked(&self) -> impl Iterator<Item = Signatory> {
        self.revoked.keys().copied()
    }

    /// Returns when a signatory was revoked, if it was.
    pub(crate) fn revoked_at(&self, who: &Signatory) -> Option<Stamp> {
        let voided = || self.revoked.values().map(|revoked| revoked.stamp).max().filter(|_| self.is_void(who));
        self.revoked.get(who).map(|revoked| revoked.stamp).or_else(voided)
    }

    /// Returns a hash of who was a manager and is none: a key that was made at another time may be known to them.
    pub fn era(&self) -> WriteHash {
        let gone: Vec<&Signatory> = self.revoked.keys().collect();
        ObjectId(hash::id128("era", &[&wire::encode(&gone)]))
    }

    /// Returns `true` if a write of this signatory counts.
    pub(crate) fn counts(&self, by: &Signatory, mark: impl FnOnce() -> WriteHash) -> bool {
        let cut = self.revoked.get(by).and_then(|revoked| revoked.cut.as_ref());
        self.was_granted(by) && cut.is_none_or(|cut| cut.contains(&mark()))
    }

    /// Returns `true` if an act is not even to be heard: it could contest a revocation that was closed.
    pub(crate) fn bars(&self, by: &Signatory, mark: &WriteHash, act: &RoleChange) -> bool {
        let is_late = |revoked: &Revoked| revoked.is_closed && !revoked.acts.contains(mark);
        !matches!(act, RoleChange::Page(_)) && self.revoked.get(by).is_some_and(is_late)
    }

    /// Returns the acts here that are [barred](Self::bars).
    pub(crate) fn barred(&self) -> Vec<WriteHash> {
        self.acts.iter().filter(|(mark, made)| self.bars(&made.by, mark, &made.act)).map(|(mark, _)| *mark).collect()
    }

    /// Returns the acts of a signatory, pages apart, revocations first.
    pub(crate) fn acts(&self, by: Option<Signatory>) -> Vec<WriteHash> {
        let mut acts: Vec<_> = self.acts.iter().filter(|(_, made)| by.is_none_or(|by| made.by == by)).collect();
        acts.sort_by_key(|(_, made)| matches!(made.act, RoleChange::Grant { .. }));
        acts.into_iter().map(|(mark, _)| *mark).collect()
    }

    /// Returns all pages.
    pub(crate) fn pages(&self) -> impl Iterator<Item = WriteHash> {
        self.pages.keys().copied()
    }

    fn was_granted(&self, who: &Signatory) -> bool {
        *who == Signatory::Shared || self.granted.contains(who)
    }

    fn is_void(&self, who: &Signatory) -> bool {
        self.named.contains(who) && !self.granted.contains(who)
    }

    /// Computes anew what follows from the acts.
    fn weigh(&mut self) -> Changed {
        let (granted, before) = (core::mem::take(&mut self.granted), core::mem::take(&mut self.revoked));
        let standing = standing::standing(&self.acts);
        let mut closed: BTreeSet<Signatory> = BTreeSet::new();
        self.awaited.clear();
        for Made { stamp, act, .. } in standing.iter().filter_map(|mark| self.acts.get(mark)) {
            match act {
                &RoleChange::Grant { node, term } => drop(self.granted.insert(Signatory::ManagerTerm { node, term })),
                RoleChange::Revoke { of, acts, pages, .. } => {
                    let acts: BTreeSet<WriteHash> = acts.iter().copied().collect();
                    let new = Revoked { stamp: *stamp, acts: acts.clone(), cut: None, is_closed: false };
                    let revoked = self.revoked.entry(*of).or_insert(new);
                    revoked.acts.retain(|mark| acts.contains(mark));
                    revoked.stamp = revoked.stamp.min(*stamp);
                    self.awaited.extend(pages.iter().filter(|page| !self.pages.contains_key(page)));
                    if let Some(pages) = pages.iter().map(|page| self.pages.get(page)).collect::<Option<Vec<_>>>() {
                        let is_left = |mark: &WriteHash| revoked.cut.as_ref().is_none_or(|cut| cut.contains(mark));
                        revoked.cut = Some(pages.into_iter().flatten().copied().filter(is_left).collect());
                    }
                }
                RoleChange::Close(those) => closed.extend(those),
                RoleChange::Page(_) => {}
            }
        }
        for mark in standing {
            if let Some(revoked) = self.acts.get(&mark).and_then(|made| self.revoked.get_mut(&made.by)) {
                revoked.acts.insert(mark);
            }
        }
        self.revoked.iter_mut().for_each(|(who, revoked)| revoked.is_closed = closed.contains(who));
        if before == self.revoked && granted.is_subset(&self.granted) { Changed::Widened } else { Changed::Anyhow }
    }
}

impl Signatory {
    /// Returns whose seat it is.
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::Shared => None,
            Self::ManagerTerm { node, .. } => Some(*node),
        }
    }
}

fn terms(node: NodeId) -> core::ops::RangeInclusive<Signatory> {
    Signatory::ManagerTerm { node, term: 0 }..=Signatory::ManagerTerm { node, term: u32::MAX }
}
