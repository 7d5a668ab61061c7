//! Decides which role changes are valid.
//!
//! A role change is valid if both of these conditions hold:
//!
//! 1. Its author is the shared key, or has a term that a valid grant started.
//! 2. Every valid revocation of its author lists the change.
//!
//! The definition is recursive, so it is evaluated in rounds. Each round decides the changes whose outcome no longer
//! depends on an undecided change. The rounds can get stuck on a cycle, for example when two managers revoke each
//! other during a partition: each revocation is valid only if the other is not. The earliest revocation in the cycle
//! is then declared valid, and the rounds continue.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;

use super::{Record, RoleChange, Signatory, WriteHash};

/// Returns the valid role changes.
///
/// Concurrent demotions could leave the cluster without a manager. In that case the latest demotion is ignored and
/// the evaluation is repeated, until a manager remains or no demotion is left. Permanent removals are never ignored.
/// As a last resort, a revocation of the shared key is ignored if it [`defeats_itself`].
pub(super) fn valid_changes(records: &BTreeMap<WriteHash, Record>) -> BTreeSet<WriteHash> {
    let mut ignored = BTreeSet::new();

    loop {
        let valid = Resolver::new(records, &ignored).resolve();
        let valid_records = || valid.iter().filter_map(|hash| Some((*hash, records.get(hash)?)));

        let revoked: BTreeSet<Signatory> = valid_records().filter_map(|(_, record)| record.revokes()).collect();
        let has_manager =
            valid_records().filter_map(|(_, record)| record.grants()).any(|term| !revoked.contains(&term));
        if has_manager {
            return valid;
        }

        let demotions = valid_records().filter(|(_, record)| record.is_demotion());
        let contradictions = valid_records().filter(|(_, record)| defeats_itself(record, records, &valid));
        let age = |(hash, record): &(WriteHash, &Record)| (record.stamp, *hash);
        let Some((latest, _)) = demotions.max_by_key(age).or_else(|| contradictions.max_by_key(age)) else {
            return valid;
        };
        ignored.insert(latest);
    }
}

/// Returns `true` if a revocation of the shared key has won a cycle, but its author has ended up without a term
/// because it granted one to the author of a rival revocation.
fn defeats_itself(record: &Record, records: &BTreeMap<WriteHash, Record>, valid: &BTreeSet<WriteHash>) -> bool {
    let revokes_shared_key = |record: &&Record| record.revokes() == Some(Signatory::Shared);
    let valid_records = || valid.iter().filter_map(|hash| records.get(hash));
    if !revokes_shared_key(&record) || valid_records().any(|other| other.grants() == Some(record.by)) {
        return false;
    }

    let granted: BTreeSet<Signatory> =
        records.values().filter(|other| other.by == record.by).filter_map(Record::grants).collect();
    valid_records().filter(revokes_shared_key).any(|rival| rival.by != record.by && granted.contains(&rival.by))
}

/// The state of one evaluation.
struct Resolver<'a> {
    records: &'a BTreeMap<WriteHash, Record>,
    /// Whether each decided role change is valid. Undecided changes have no entry.
    decided: BTreeMap<WriteHash, bool>,
    /// The grants by each author: the hash of the grant and the term that it starts.
    grants: BTreeMap<Signatory, Vec<(WriteHash, Signatory)>>,
    /// The revocations of each signatory: the hash of the revocation and the role changes that it lists.
    revocations: BTreeMap<Signatory, Vec<(WriteHash, BTreeSet<WriteHash>)>>,
}

impl<'a> Resolver<'a> {
    /// Starts an evaluation in which the `ignored` role changes are invalid.
    fn new(records: &'a BTreeMap<WriteHash, Record>, ignored: &BTreeSet<WriteHash>) -> Self {
        let decided = ignored.iter().map(|hash| (*hash, false)).collect();
        let mut resolver = Self { records, decided, grants: BTreeMap::new(), revocations: BTreeMap::new() };

        for (hash, record) in records {
            if let Some(term) = record.grants() {
                resolver.grants.entry(record.by).or_default().push((*hash, term));
            }
            if let RoleChange::Revoke { of, acts: listed, .. } = &record.change {
                resolver.revocations.entry(*of).or_default().push((*hash, listed.iter().copied().collect()));
            }
        }

        resolver
    }

    /// Runs rounds until nothing more can be decided, and returns the valid role changes.
    fn resolve(mut self) -> BTreeSet<WriteHash> {
        loop {
            let decisions = self.round();
            if decisions.is_empty() {
                return self.decided.into_iter().filter(|(_, is_valid)| *is_valid).map(|(hash, _)| hash).collect();
            }
            self.decided.extend(decisions);
        }
    }

    /// Returns the role changes that can be decided now, and whether each is valid.
    fn round(&self) -> Vec<(WriteHash, bool)> {
        // A term is possible unless its grants have been ruled out, and certain once nothing can rule them out.
        let possible = self.granted_terms(|hash, _| self.decided.get(hash) != Some(&false));
        let certain = self
            .granted_terms(|hash, by| self.decided.get(hash).copied().unwrap_or_else(|| self.is_unopposed(hash, by)));

        let mut decisions = Vec::new();
        for (hash, record) in self.undecided() {
            if !possible.contains(&record.by) || self.is_revoked(hash, &record.by) {
                decisions.push((*hash, false));
            } else if certain.contains(&record.by) && self.is_unopposed(hash, &record.by) {
                decisions.push((*hash, true));
            }
        }
        if !decisions.is_empty() {
            return decisions;
        }

        // Any remaining changes wait on a cycle. Break it with the earliest revocation, preferring authors whose term
        // is certain.
        let revocations = self.undecided().filter(|(_, record)| record.revokes().is_some());
        let earliest =
            revocations.min_by_key(|(hash, record)| (!certain.contains(&record.by), record.stamp, record.by, **hash));
        if let Some((hash, _)) = earliest {
            decisions.push((*hash, true));
        }

        decisions
    }

    fn undecided(&self) -> impl Iterator<Item = (&WriteHash, &Record)> {
        self.records.iter().filter(|(hash, _)| !self.decided.contains_key(hash))
    }

    /// Returns `true` if a revocation that opposes a role change is known to be valid.
    fn is_revoked(&self, hash: &WriteHash, by: &Signatory) -> bool {
        self.opposing_revocations(hash, by).any(|revocation| self.decided.get(revocation) == Some(&true))
    }

    /// Returns `true` if all revocations that oppose a role change are known to be invalid.
    fn is_unopposed(&self, hash: &WriteHash, by: &Signatory) -> bool {
        self.opposing_revocations(hash, by).all(|revocation| self.decided.get(revocation) == Some(&false))
    }

    /// Returns the revocations of the author `by` that do not list its role change `hash`. A manager's revocation of
    /// its own term does not oppose itself.
    fn opposing_revocations(&self, hash: &WriteHash, by: &Signatory) -> impl Iterator<Item = &WriteHash> {
        let revocations = self.revocations.get(by).into_iter().flatten();
        let opposing = revocations.filter(move |(revocation, listed)| revocation != hash && !listed.contains(hash));
        opposing.map(|(revocation, _)| revocation)
    }

    /// Returns the shared key and all terms that can be reached from it through grants that pass `is_usable`, which
    /// receives the hash and the author of a grant.
    fn granted_terms(&self, is_usable: impl Fn(&WriteHash, &Signatory) -> bool) -> BTreeSet<Signatory> {
        let mut reached = BTreeSet::from([Signatory::Shared]);
        let mut next = vec![Signatory::Shared];

        while let Some(by) = next.pop() {
            for (hash, term) in self.grants.get(&by).into_iter().flatten() {
                if is_usable(hash, &by) && reached.insert(*term) {
                    next.push(*term);
                }
            }
        }

        reached
    }
}

impl Record {
    /// Returns the term that this record starts, if it is a grant.
    pub(super) fn grants(&self) -> Option<Signatory> {
        match self.change {
            RoleChange::Grant { node, term } => Some(Signatory::ManagerTerm { node, term }),
            _ => None,
        }
    }

    /// Returns the signatory that this record revokes, if it is a revocation.
    fn revokes(&self) -> Option<Signatory> {
        match self.change {
            RoleChange::Revoke { of, .. } => Some(of),
            _ => None,
        }
    }

    /// Returns `true` if this record ends a manager term but leaves the node in the cluster.
    fn is_demotion(&self) -> bool {
        matches!(self.change, RoleChange::Revoke { of: Signatory::ManagerTerm { .. }, for_good: false, .. })
    }
}
