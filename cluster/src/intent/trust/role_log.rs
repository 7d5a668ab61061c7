//! The role log decides which nodes are managers, and which writes of former managers remain accepted.
//!
//! There is no leader who could order promotions and demotions. The log is therefore a grow-only set of
//! [`RoleChange`]s, and all roles are computed from that set. Nodes that have the same role changes reach the same
//! result, in whatever order the changes arrived.
//!
//! # Terms
//!
//! A [`RoleChange::Grant`] starts a manager *term*, and a [`RoleChange::Revoke`] ends it. A node that is promoted
//! again gets a new term. A manager signs each write with its own key and its term number. Every valid term goes back,
//! through a chain of grants, to the shared key with which the cluster was created.
//!
//! # Revocation
//!
//! A revoked manager still has its key and could backdate its writes, so timestamps cannot show which writes came
//! before the revocation. Instead, a revocation lists the hashes of all writes of that term that its author had
//! received. Only the listed writes remain accepted. If there are several revocations of one term, a write must be
//! listed by all of them.
//!
//! The author of a revocation may be out of date. Unless it distrusts the manager, it names the other managers as
//! *witnesses*. Each witness adds the writes that it held when it learned of the revocation ([`RoleChange::Keep`]).
//!
//! Role changes are subject to revocation too, so they can invalidate each other. The [`validity`] module resolves
//! this. Finally, a [`RoleChange::Close`] makes a revocation permanent: unlisted role changes by the revoked manager
//! are then discarded on arrival, so that it cannot answer with a backdated revocation of its own.
//!
//! See `docs/internals/trust.md#the-role-log`.

#[cfg(test)]
mod tests;
mod validity;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::clock::Stamp;
use crate::hash;
use crate::id::{NodeId, ObjectId};
use crate::wire;
use crate::wire::extension::{self, Extensible, Field};

/// A hash that identifies one write.
pub type WriteHash = ObjectId;

/// The identity with which a manager signs its writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Signatory {
    /// The key with which the cluster was created. In format 1, all managers shared it.
    Shared,
    /// A manager's own key, during one of its terms.
    ManagerTerm {
        node: NodeId,
        /// Distinguishes the periods in which the same node was a manager.
        term: u32,
    },
}

/// One entry of the role log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoleChange {
    /// Makes a node a manager by starting a term.
    Grant { node: NodeId, term: u32 },
    /// Ends a manager term or the use of the shared key. Only the listed writes of that signatory remain accepted.
    Revoke {
        /// The signatory that is revoked.
        of: Signatory,
        /// Whether the node is removed from the cluster, as opposed to only demoted.
        for_good: bool,
        /// The signatory's role changes that remain valid.
        acts: Vec<WriteHash>,
        /// The [`RoleChange::Page`]s that list the signatory's other writes.
        pages: Vec<WriteHash>,
        /// The terms whose managers may add writes to that list.
        #[serde(with = "crate::wire::extension::outside_base", default)]
        witnesses: Vec<Signatory>,
    },
    /// One part of the list of writes that a revocation keeps.
    Page(Vec<WriteHash>),
    /// Makes the revocations of these signatories permanent. Their unlisted role changes are discarded from now on.
    Close(Vec<Signatory>),
    /// Adds writes to the revocations of `of` that name this change's author as a witness.
    Keep { of: Signatory, writes: Vec<WriteHash> },
}

impl Extensible for RoleChange {
    const EXTENSIONS: &'static [Field<Self>] = &[Field {
        number: 1,
        write: |change| match change {
            Self::Revoke { witnesses, .. } => extension::encode_field(16, witnesses),
            _ => None,
        },
        read: |change, bytes| {
            if let Self::Revoke { witnesses, .. } = change {
                *witnesses = wire::decode(bytes)?;
            }
            Ok(None)
        },
    }];
}

/// A role change with its author and time.
#[derive(Clone, Debug)]
struct Record {
    by: Signatory,
    stamp: Stamp,
    change: RoleChange,
}

/// All known role changes, and the roles that follow from them.
#[derive(Clone, Debug, Default)]
pub struct RoleLog {
    /// All role changes except pages, whether valid or not.
    records: BTreeMap<WriteHash, Record>,
    pages: BTreeMap<WriteHash, Vec<WriteHash>>,
    /// The authors of all records.
    authors: BTreeSet<Signatory>,
    /// The terms that any grant names, whether the grant is valid or not.
    named: BTreeSet<Signatory>,
    /// The terms that have a valid grant, including those that were revoked later.
    granted: BTreeSet<Signatory>,
    /// The signatories that have a valid revocation.
    revoked: BTreeMap<Signatory, Revoked>,
    /// The pages that valid revocations refer to but that have not arrived yet.
    missing_pages: BTreeSet<WriteHash>,
}

/// The combined result of all valid revocations of one signatory.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Revoked {
    /// The time of the earliest revocation.
    stamp: Stamp,
    /// The signatory's role changes that every revocation lists, whether they have arrived or not, plus its other
    /// valid role changes.
    kept_changes: BTreeSet<WriteHash>,
    /// The writes that every complete revocation lists. A revocation is complete once all its pages have arrived.
    /// While none is complete, this is `None` and all writes are accepted.
    kept_writes: Option<BTreeSet<WriteHash>>,
    /// The witnesses that every revocation names.
    witnesses: Vec<Signatory>,
    /// Whether a valid [`RoleChange::Close`] names the signatory.
    is_closed: bool,
}

/// The effect of a new role change on the writes that were accepted before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// All of those writes are still accepted.
    RevokesNothing,
    /// Any of those writes may now be revoked, so the caller must check them all again.
    MayRevoke,
}

impl RoleLog {
    /// Adds a role change. Roles are recomputed only if the change can affect other role changes.
    pub(crate) fn add(&mut self, hash: WriteHash, by: Signatory, stamp: Stamp, change: RoleChange) -> Effect {
        let affects_others = match &change {
            RoleChange::Page(writes) => {
                self.pages.insert(hash, writes.clone());
                return if self.missing_pages.contains(&hash) { self.recompute() } else { Effect::RevokesNothing };
            }
            &RoleChange::Grant { node, term } => {
                let new_term = Signatory::ManagerTerm { node, term };
                self.named.insert(new_term);

                // The common case as a cluster grows: a current manager promotes a node that has made no role change
                // yet. The grant is valid, and no other role change depends on it.
                let is_simple = self.is_live(&by) && !self.authors.contains(&new_term);
                if is_simple {
                    self.granted.insert(new_term);
                }
                !is_simple
            }
            RoleChange::Revoke { .. } | RoleChange::Close(_) | RoleChange::Keep { .. } => true,
        };

        self.authors.insert(by);
        self.records.insert(hash, Record { by, stamp, change });

        // A change cannot be valid until a grant names its author. That grant will trigger the recomputation.
        let may_be_valid = by == Signatory::Shared || self.named.contains(&by);
        if affects_others && may_be_valid { self.recompute() } else { Effect::RevokesNothing }
    }

    /// Drops a role change that is [barred](Self::bars).
    pub(crate) fn forget(&mut self, hash: &WriteHash) {
        self.records.remove(hash);
    }

    /// Returns `true` if a signatory has been granted and has not been revoked.
    pub fn is_live(&self, signatory: &Signatory) -> bool {
        self.was_granted(signatory) && !self.revoked.contains_key(signatory)
    }

    /// Returns the current terms of a node.
    pub fn terms(&self, node: NodeId) -> impl Iterator<Item = Signatory> {
        self.granted.range(all_terms(node)).filter(|term| !self.revoked.contains_key(term)).copied()
    }

    /// Returns the nodes that have a current term, sorted by id. A node appears once for each of its current terms.
    pub fn managers(&self) -> impl Iterator<Item = NodeId> {
        self.live_terms().filter_map(|term| term.node())
    }

    /// Returns `true` if a node is a manager.
    ///
    /// A node that has the shared key is a manager without a term, but only until it is granted its first term or the
    /// shared key is revoked.
    pub fn manages(&self, node: NodeId, has_shared_key: bool) -> bool {
        let shared_key_applies =
            || self.is_live(&Signatory::Shared) && self.granted.range(all_terms(node)).next().is_none();
        self.terms(node).next().is_some() || (has_shared_key && shared_key_applies())
    }

    /// Returns `true` if a node was validly granted a term that has ended since.
    pub(crate) fn has_ended_term(&self, node: NodeId) -> bool {
        self.granted.range(all_terms(node)).any(|term| self.revoked.contains_key(term))
    }

    /// Returns the terms that have not ended.
    pub(crate) fn live_terms(&self) -> impl Iterator<Item = Signatory> {
        self.granted.iter().filter(|term| !self.revoked.contains_key(term)).copied()
    }

    /// Returns the terms whose managers may still keep writes of a revoked signatory.
    pub(crate) fn witnesses(&self, of: &Signatory) -> &[Signatory] {
        self.revoked.get(of).filter(|revoked| !revoked.is_closed).map_or(&[], |revoked| &revoked.witnesses)
    }

    /// Returns `true` if a term is invalid, and its grant is by a manager whose revocation names this witness.
    pub(crate) fn may_grant_again(&self, lost: &Signatory, witness: &Signatory) -> bool {
        let mut grants = self.records.values().filter(|record| record.grants() == Some(*lost));
        self.has_only_invalid_grants(lost) && grants.any(|grant| self.witnesses(&grant.by).contains(witness))
    }

    /// Returns the revoked signatories.
    pub fn revoked(&self) -> impl Iterator<Item = Signatory> {
        self.revoked.keys().copied()
    }

    /// Returns the time at which a signatory was revoked.
    ///
    /// A term whose grant is invalid was never revoked itself. For such a term, this returns the time at which the
    /// most recently revoked signatory was revoked.
    pub(crate) fn revoked_at(&self, signatory: &Signatory) -> Option<Stamp> {
        if let Some(revoked) = self.revoked.get(signatory) {
            return Some(revoked.stamp);
        }
        if self.has_only_invalid_grants(signatory) {
            return self.revoked.values().map(|revoked| revoked.stamp).max();
        }

        None
    }

    /// Returns a hash of the set of revoked signatories. An encryption key from a different era may be known to a
    /// former manager.
    pub fn era(&self) -> WriteHash {
        let revoked: Vec<&Signatory> = self.revoked.keys().collect();
        ObjectId(hash::id128("era", &[&wire::encode(&revoked)]))
    }

    /// Returns `true` if a write by this signatory is accepted. `hash` is called only if the signatory is revoked.
    pub(crate) fn accepts(&self, by: &Signatory, hash: impl FnOnce() -> WriteHash) -> bool {
        let kept_writes = self.revoked.get(by).and_then(|revoked| revoked.kept_writes.as_ref());
        self.was_granted(by) && kept_writes.is_none_or(|kept| kept.contains(&hash()))
    }

    /// Returns `true` if a role change must be discarded because it could dispute a closed revocation of its author.
    pub(crate) fn bars(&self, by: &Signatory, hash: &WriteHash, change: &RoleChange) -> bool {
        let is_too_late = |revoked: &Revoked| revoked.is_closed && !revoked.kept_changes.contains(hash);
        !matches!(change, RoleChange::Page(_)) && self.revoked.get(by).is_some_and(is_too_late)
    }

    /// Returns the stored role changes that are now [barred](Self::bars).
    pub(crate) fn barred(&self) -> Vec<WriteHash> {
        let barred = self.records.iter().filter(|(hash, record)| self.bars(&record.by, hash, &record.change));
        barred.map(|(hash, _)| *hash).collect()
    }

    /// Returns the role changes of one signatory, or of all if `by` is `None`. Pages are left out and grants come
    /// last.
    pub(crate) fn changes_by(&self, by: Option<Signatory>) -> Vec<WriteHash> {
        let mut records: Vec<_> =
            self.records.iter().filter(|(_, record)| by.is_none_or(|by| record.by == by)).collect();
        records.sort_by_key(|(_, record)| matches!(record.change, RoleChange::Grant { .. }));
        records.into_iter().map(|(hash, _)| *hash).collect()
    }

    /// Returns the hashes of all pages.
    pub(crate) fn pages(&self) -> impl Iterator<Item = WriteHash> {
        self.pages.keys().copied()
    }

    fn was_granted(&self, signatory: &Signatory) -> bool {
        *signatory == Signatory::Shared || self.granted.contains(signatory)
    }

    fn has_only_invalid_grants(&self, signatory: &Signatory) -> bool {
        self.named.contains(signatory) && !self.granted.contains(signatory)
    }

    /// Returns the writes that valid changes keep, by revoked signatory and witness.
    fn witnessed_writes(&self, valid: &BTreeSet<WriteHash>) -> BTreeMap<(Signatory, Signatory), Vec<WriteHash>> {
        let mut witnessed: BTreeMap<_, Vec<WriteHash>> = BTreeMap::new();
        for record in valid.iter().filter_map(|hash| self.records.get(hash)) {
            if let RoleChange::Keep { of, writes } = &record.change {
                witnessed.entry((*of, record.by)).or_default().extend(writes);
            }
        }
        witnessed
    }

    /// Recomputes the granted terms, the revocations and the missing pages from all role changes.
    fn recompute(&mut self) -> Effect {
        let granted_before = core::mem::take(&mut self.granted);
        let revoked_before = core::mem::take(&mut self.revoked);
        self.missing_pages.clear();

        let valid = validity::valid_changes(&self.records);
        let witnessed = self.witnessed_writes(&valid);
        let mut closed: BTreeSet<Signatory> = BTreeSet::new();
        for record in valid.iter().filter_map(|hash| self.records.get(hash)) {
            match &record.change {
                &RoleChange::Grant { node, term } => {
                    self.granted.insert(Signatory::ManagerTerm { node, term });
                }
                RoleChange::Revoke { of, acts: changes, pages, witnesses, .. } => {
                    let revoked =
                        self.revoked.entry(*of).or_insert_with(|| Revoked::new(record.stamp, changes, witnesses));
                    revoked.stamp = revoked.stamp.min(record.stamp);
                    revoked.restrict_changes(changes);
                    revoked.witnesses.retain(|witness| witnesses.contains(witness));
                    let added = witnesses.iter().filter_map(|witness| witnessed.get(&(*of, *witness)));

                    // A revocation restricts writes only when it is complete. A missing page could list any write.
                    let arrived: Option<Vec<_>> = pages.iter().map(|page| self.pages.get(page)).collect();
                    match arrived {
                        Some(arrived) => revoked.restrict_writes(arrived.into_iter().chain(added).flatten().copied()),
                        None => self.missing_pages.extend(pages.iter().filter(|page| !self.pages.contains_key(page))),
                    }
                }
                RoleChange::Close(signatories) => closed.extend(signatories),
                RoleChange::Page(_) | RoleChange::Keep { .. } => {}
            }
        }

        // A role change can be valid without being listed, for example a manager's revocation of its own term. Such a
        // change must not be barred when the revocation is closed.
        for hash in valid {
            if let Some(record) = self.records.get(&hash)
                && let Some(revoked) = self.revoked.get_mut(&record.by)
            {
                revoked.kept_changes.insert(hash);
            }
        }
        for (signatory, revoked) in &mut self.revoked {
            revoked.is_closed = closed.contains(signatory);
        }

        let revokes_nothing = revoked_before == self.revoked && granted_before.is_subset(&self.granted);
        if revokes_nothing { Effect::RevokesNothing } else { Effect::MayRevoke }
    }
}

impl Revoked {
    fn new(stamp: Stamp, changes: &[WriteHash], witnesses: &[Signatory]) -> Self {
        Self {
            stamp,
            kept_changes: changes.iter().copied().collect(),
            kept_writes: None,
            witnesses: witnesses.to_vec(),
            is_closed: false,
        }
    }

    /// Keeps only the role changes that are also in `listed`.
    fn restrict_changes(&mut self, listed: &[WriteHash]) {
        let listed: BTreeSet<&WriteHash> = listed.iter().collect();
        self.kept_changes.retain(|hash| listed.contains(hash));
    }

    /// Keeps only the writes that are also in `listed`.
    fn restrict_writes(&mut self, listed: impl Iterator<Item = WriteHash>) {
        let is_still_kept = |hash: &WriteHash| self.kept_writes.as_ref().is_none_or(|kept| kept.contains(hash));
        self.kept_writes = Some(listed.filter(is_still_kept).collect());
    }
}

impl Signatory {
    /// Returns the node of a manager term, or `None` for the shared key.
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::Shared => None,
            Self::ManagerTerm { node, .. } => Some(*node),
        }
    }
}

/// Returns the range that contains every possible term of a node.
fn all_terms(node: NodeId) -> core::ops::RangeInclusive<Signatory> {
    Signatory::ManagerTerm { node, term: 0 }..=Signatory::ManagerTerm { node, term: u32::MAX }
}
