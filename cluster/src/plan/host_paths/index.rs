//! Finds the host paths that share files with another path.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;

use crate::id::NodeId;
use crate::intent::model::home::{Home, HomeKind, Homes};
use crate::name::Name;

/// A slot that uses a path, and a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PathUser {
    pub(super) service: Name,
    /// `None` stands for all slots.
    pub(super) slot: Option<u32>,
    pub(super) node: NodeId,
}

/// The users of normalised host paths.
#[derive(Clone, Debug, Default)]
pub(super) struct PathIndex(BTreeMap<String, BTreeSet<PathUser>>);

impl PathIndex {
    /// Returns the paths that services write on local file systems.
    pub(super) fn of_homes(homes: &Homes) -> Self {
        let mut index = Self::default();
        for (node, home) in homes.values().filter(|(_, home)| home.kind == HomeKind::Written) {
            index.insert(home, *node);
        }
        index
    }

    pub(super) fn insert(&mut self, home: &Home, node: NodeId) {
        let user = PathUser { service: home.service.clone(), slot: home.slot, node };
        self.0.entry(home.path.clone()).or_default().insert(user);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn at(&self, path: &str) -> impl Iterator<Item = &PathUser> {
        self.0.get(path).into_iter().flatten()
    }

    /// Returns the users of the directories above a path.
    pub(super) fn above<'a>(&'a self, path: &'a str) -> impl Iterator<Item = &'a PathUser> {
        path.match_indices('/').flat_map(|(end, _)| self.at(&path[..end]))
    }

    /// Returns the users of a path and of the paths below it.
    pub(super) fn within<'a>(&'a self, path: &'a str) -> impl Iterator<Item = &'a PathUser> {
        // `0` is the character after `/`.
        let below = self.0.range(format!("{path}/")..format!("{path}0")).flat_map(|(_, users)| users);
        self.at(path).chain(below)
    }

    /// Returns the users that can see some of the same files as a user of this path.
    pub(super) fn related<'a>(&'a self, path: &'a str) -> impl Iterator<Item = &'a PathUser> {
        self.above(path).chain(self.within(path))
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    #[test]
    fn related_paths_are_above_or_below() {
        let mut index = PathIndex::default();
        for (number, path) in (0..).zip(["/srv", "/srv/db", "/srv/db/wal", "/srv/db-old", "/srv/db0", "/var"]) {
            let service = Name::new("db").unwrap();
            let home = Home { service, slot: None, path: path.into(), kind: HomeKind::Written, file_system: None };
            index.insert(&home, NodeId([number; 32]));
        }
        assert_eq!(index.related("/srv/db").map(|user| user.node.0[0]).collect::<Vec<_>>(), [0, 1, 2]);
    }
}
