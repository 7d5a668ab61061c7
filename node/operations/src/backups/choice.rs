//! An operator's choice between the branches of a repository.
//!
//! A choice is a snapshot of its own, so it outlives the cluster and needs no right to change or delete anything.

use std::collections::BTreeSet;

use super::catalog::{Backup, Catalog, Snapshot};

pub(super) const CHOICE: &str = "/choice";
/// The host name of all choices. Earlier releases remove the unknown snapshots that have their cluster's host name.
pub(super) const HOST: &str = "shoal-choice";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Choice {
    /// Only the choice with the greatest number applies.
    number: u64,
    /// The tokens of the newest backups of the other branches. A branch that grows afterwards is open again.
    rejected: BTreeSet<String>,
    /// The token of the chosen branch's newest backup, and the branch that replaces it once that has a backup.
    successor: Option<(String, String)>,
}

impl Choice {
    /// Chooses the branch of a backup. The data continues in the branch `successor`, if there is one.
    pub(super) fn new(catalog: &Catalog, backup: &Backup, successor: Option<&str>) -> Self {
        let chosen = catalog.tip_of(backup).mark();
        let others = catalog.tips().map(Backup::mark);
        let others = others.filter(|other| *other != chosen && Some(other.branch.as_str()) != successor);

        Self {
            number: catalog.choices().map(|choice| choice.number).max().unwrap_or(0).saturating_add(1),
            rejected: others.map(|other| other.token.clone()).collect(),
            successor: successor.map(|branch| (chosen.token.clone(), branch.to_owned())),
        }
    }

    pub(super) fn of(snapshot: &Snapshot) -> Option<Self> {
        if snapshot.paths != [CHOICE] {
            return None;
        }

        let successor = snapshot.tag("successor").and_then(|text| text.split_once('.'));
        Some(Self {
            number: snapshot.number("choice")?,
            rejected: snapshot.values("rejects").map(str::to_owned).collect(),
            successor: successor.map(|(token, branch)| (token.to_owned(), branch.to_owned())),
        })
    }

    pub(super) fn tags(&self) -> String {
        let mut tags = vec![format!("choice={}", self.number)];
        tags.extend(self.rejected.iter().map(|token| format!("rejects={token}")));
        tags.extend(self.successor.iter().map(|(token, branch)| format!("successor={token}.{branch}")));
        tags.join(",")
    }

    /// Returns the tokens that the last choice has rejected. Concurrent choices reject only what they agree on.
    pub(super) fn rejected_in(catalog: &Catalog) -> BTreeSet<String> {
        let last = catalog.choices().map(|choice| choice.number).max();
        let current = catalog.choices().filter(|choice| Some(choice.number) == last);

        let rejections = current.map(|Self { mut rejected, successor, .. }| {
            if let Some((token, branch)) = successor
                && !catalog.branch(&branch).is_empty()
            {
                rejected.insert(token);
            }
            rejected
        });
        rejections.reduce(|one, other| &one & &other).unwrap_or_default()
    }
}
