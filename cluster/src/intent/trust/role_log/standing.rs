//! Which acts of the charter stand.
//!
//! An act stands if its author had a seat, and every revocation of that seat that stands had seen the act. Where that
//! goes in a circle, as when two managers revoke each other in a split, the earliest revocation stands.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;

use super::{Made, RoleChange, Signatory, WriteHash};

/// Returns the acts that stand. If they leave no manager, the last demotion does not.
pub(super) fn standing(acts: &BTreeMap<WriteHash, Made>) -> BTreeSet<WriteHash> {
    let mut spared = BTreeMap::new();
    loop {
        let standing = Weighing::new(acts, spared.clone()).finish();
        let made = || standing.iter().filter_map(|mark| Some((*mark, acts.get(mark)?)));
        let revoked: BTreeSet<Signatory> = made().filter_map(|(_, made)| made.revokes()).collect();
        let has_manager = made().filter_map(|(_, made)| made.grants()).any(|term| !revoked.contains(&term));
        let demotes = |made: &Made| {
            matches!(made.act, RoleChange::Revoke { of: Signatory::ManagerTerm { .. }, for_good: false, .. })
        };
        let last =
            made().filter(|(_, made)| !has_manager && demotes(made)).max_by_key(|(mark, made)| (made.stamp, *mark));
        match last {
            Some((mark, _)) => spared.insert(mark, false),
            None => return standing,
        };
    }
}

/// What is decided of the acts so far.
struct Weighing<'a> {
    acts: &'a BTreeMap<WriteHash, Made>,
    stands: BTreeMap<WriteHash, bool>,
    /// The grants that each has made, with the seat.
    grants: BTreeMap<Signatory, Vec<(WriteHash, Signatory)>>,
    /// The revocations of each, with the acts that they had seen.
    revocations: BTreeMap<Signatory, Vec<(WriteHash, BTreeSet<WriteHash>)>>,
}

impl<'a> Weighing<'a> {
    fn new(acts: &'a BTreeMap<WriteHash, Made>, stands: BTreeMap<WriteHash, bool>) -> Self {
        let mut weighing = Self { acts, stands, grants: BTreeMap::new(), revocations: BTreeMap::new() };
        for (mark, made) in acts {
            if let Some(term) = made.grants() {
                weighing.grants.entry(made.by).or_default().push((*mark, term));
            }
            if let RoleChange::Revoke { of, acts, .. } = &made.act {
                weighing.revocations.entry(*of).or_default().push((*mark, acts.iter().copied().collect()));
            }
        }
        weighing
    }

    fn finish(mut self) -> BTreeSet<WriteHash> {
        loop {
            let open = || self.acts.iter().filter(|(mark, _)| !self.stands.contains_key(mark));
            // Who has a seat unless something is still to be decided against it, and who for certain.
            let possible = self.reached(|mark, _| self.stands.get(mark) != Some(&false));
            let certain = self.reached(|mark, by| {
                self.stands.get(mark).copied().unwrap_or_else(|| self.against(mark, by).all(|it| it == Some(false)))
            });
            let decide = |(mark, made): (&WriteHash, &Made)| {
                if !possible.contains(&made.by) || self.against(mark, &made.by).any(|it| it == Some(true)) {
                    return Some((*mark, false));
                }
                let is_free = self.against(mark, &made.by).all(|it| it == Some(false));
                (certain.contains(&made.by) && is_free).then_some((*mark, true))
            };
            let mut decided: Vec<(WriteHash, bool)> = open().filter_map(decide).collect();
            if decided.is_empty() {
                let circle = open().filter(|(_, made)| made.revokes().is_some());
                let first =
                    circle.min_by_key(|(mark, made)| (!certain.contains(&made.by), made.stamp, made.by, **mark));
                decided.extend(first.map(|(mark, _)| (*mark, true)));
            }
            if decided.is_empty() {
                return self.stands.into_iter().filter(|(_, stands)| *stands).map(|(mark, _)| mark).collect();
            }
            self.stands.extend(decided);
        }
    }

    /// Returns what is decided of each revocation of an act's author that had not seen it.
    fn against(&self, mark: &WriteHash, by: &Signatory) -> impl Iterator<Item = Option<bool>> {
        let revocations = self.revocations.get(by).into_iter().flatten();
        let unseen = revocations.filter(move |(own, seen)| own != mark && !seen.contains(mark));
        unseen.map(|(revocation, _)| self.stands.get(revocation).copied())
    }

    /// Returns who gets a seat from the shared key on, by the grants for which `holds` is true.
    fn reached(&self, holds: impl Fn(&WriteHash, &Signatory) -> bool) -> BTreeSet<Signatory> {
        let (mut reached, mut next) = (BTreeSet::from([Signatory::Shared]), vec![Signatory::Shared]);
        while let Some(by) = next.pop() {
            let grants = self.grants.get(&by).into_iter().flatten().filter(|(mark, _)| holds(mark, &by));
            next.extend(grants.map(|(_, term)| *term).filter(|term| reached.insert(*term)));
        }
        reached
    }
}

impl Made {
    fn grants(&self) -> Option<Signatory> {
        if let RoleChange::Grant { node, term } = self.act { Some(Signatory::ManagerTerm { node, term }) } else { None }
    }

    fn revokes(&self) -> Option<Signatory> {
        if let RoleChange::Revoke { of, .. } = self.act { Some(of) } else { None }
    }
}
