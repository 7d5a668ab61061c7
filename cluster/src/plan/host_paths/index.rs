//! Finds the host paths that share files with another path.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;

use crate::id::NodeId;
use crate::intent::model::home::{HomeKind, Homes};
use crate::name::Name;

/// Normalised host paths, each with services and nodes.
#[derive(Clone, Debug, Default)]
pub(super) struct PathIndex(BTreeMap<String, BTreeSet<(Name, NodeId)>>);

impl PathIndex {
    /// Returns the paths that services write on local file systems.
    pub(super) fn of_homes(homes: &Homes) -> Self {
        let mut index = Self::default();
        for (node, home) in homes.values().filter(|(_, home)| home.kind == HomeKind::Written) {
            index.insert(&home.path, &home.service, *node);
        }
        index
    }

    pub(super) fn insert(&mut self, path: &str, service: &Name, node: NodeId) {
        self.0.entry(path.into()).or_default().insert((service.clone(), node));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the entries of a path, of the directories above it and of the paths below it.
    pub(super) fn related<'a>(&'a self, path: &'a str) -> impl Iterator<Item = &'a (Name, NodeId)> {
        let above = path.match_indices('/').map(|(end, _)| &path[..end]);
        let same_or_above = above.chain([path]).filter_map(|directory| self.0.get(directory));

        // `0` is the character after `/`.
        let below = self.0.range(format!("{path}/")..format!("{path}0")).map(|(_, entries)| entries);
        same_or_above.chain(below).flatten()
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
            index.insert(path, &Name::new("db").unwrap(), NodeId([number; 32]));
        }
        assert_eq!(index.related("/srv/db").map(|(_, node)| node.0[0]).collect::<Vec<_>>(), [0, 1, 2]);
    }
}
