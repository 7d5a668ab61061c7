//! An operator's choice between the branches of a repository.
//!
//! A choice is a snapshot of its own, so it outlives the cluster and needs no right to change or delete anything.

use std::collections::BTreeSet;

use super::catalog::{Backup, Catalog, Snapshot};

pub(super) const CHOICE: &str = "/choice";
/// The host name of all choices, whichever cluster has made them.
pub(super) const HOST: &str = "shoal-choice";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Choice {
    /// Only the choice with the greatest number applies.
    number: u64,
    /// The tokens of the newest backups of the other branches. A branch that grows afterwards is open again.
    rejected: BTreeSet<String>,
    successor: Option<Successor>,
}

/// A restore that continues a backup in a new branch.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Successor {
    branch: String,
    /// The token of the restored backup, which counts as the newest until the new branch has a backup.
    restored: String,
    /// The token of the newest backup in the branch of the restored backup.
    tip: String,
}

/// The new branch in which restored data continues.
#[derive(Clone, Copy)]
pub(super) struct Fork<'a> {
    pub(super) branch: &'a str,
    /// It can be in another target.
    pub(super) restored: &'a Backup,
}

impl Choice {
    /// Chooses the branch of a backup. With `fork`, the data leaves that branch.
    pub(super) fn new(catalog: &Catalog, backup: &Backup, fork: Option<Fork<'_>>) -> Self {
        let successor = fork.map(|fork| fork.branch);
        let chosen = catalog.tip_of(backup).mark();
        let others = catalog.tips().map(Backup::mark);
        let others = others.filter(|other| *other != chosen && Some(other.branch.as_str()) != successor);

        Self {
            number: catalog.choices().map(|choice| choice.number).max().unwrap_or(0).saturating_add(1),
            rejected: others.map(|other| other.token.clone()).collect(),
            successor: fork.map(|Fork { branch, restored }| Successor {
                branch: branch.to_owned(),
                restored: restored.mark().token.clone(),
                tip: chosen.token.clone(),
            }),
        }
    }

    pub(super) fn of(snapshot: &Snapshot) -> Option<Self> {
        if snapshot.paths != [CHOICE] {
            return None;
        }

        let successor = snapshot.tag("successor").and_then(|text| {
            let mut parts = text.split('.').map(str::to_owned);
            Some(Successor { branch: parts.next()?, restored: parts.next()?, tip: parts.next()? })
        });
        Some(Self {
            number: snapshot.number("choice")?,
            rejected: snapshot.values("rejects").map(str::to_owned).collect(),
            successor,
        })
    }

    pub(super) fn tags(&self) -> String {
        let mut tags = vec![format!("choice={}", self.number)];
        tags.extend(self.rejected.iter().map(|token| format!("rejects={token}")));
        if let Some(Successor { branch, restored, tip }) = &self.successor {
            tags.push(format!("successor={branch}.{restored}.{tip}"));
        }
        tags.join(",")
    }

    /// Returns the backup that counts as the newest of each branch which this choice has not rejected.
    pub(super) fn open_tips<'a>(&self, catalog: &'a Catalog) -> impl Iterator<Item = &'a Backup> {
        let open = catalog.tips().filter(|tip| !self.rejected.contains(&tip.mark().token));
        open.filter_map(|tip| match &self.successor {
            Some(successor) if successor.tip == tip.mark().token => {
                let restored = catalog.with_token(&successor.restored);
                catalog.branch(&successor.branch).is_empty().then(|| restored.unwrap_or(tip))
            }
            Some(_) | None => Some(tip),
        })
    }

    pub(super) fn replaces(&self, backup: &Backup) -> bool {
        let token = &backup.mark().token;
        self.successor.as_ref().is_some_and(|successor| successor.tip == *token && successor.restored != *token)
    }

    /// Returns the choice that applies, or several that were made at the same time.
    pub(super) fn current(catalog: &Catalog) -> Vec<Self> {
        let last = catalog.choices().map(|choice| choice.number).max();
        catalog.choices().filter(|choice| Some(choice.number) == last).collect()
    }
}
