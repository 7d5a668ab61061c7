//! Reports what a node has found at the host paths that have no home yet. See [`crate::plan::host_paths`].

use alloc::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Reports;
use super::item::{Item, ItemKey};
use crate::limits::ITEM_BYTES_MAX;
use crate::wire;

/// The most paths that fit in one item. A key and a state need up to ten bytes.
pub(crate) const PATHS_MAX: usize = ITEM_BYTES_MAX / 10 - 1;

/// Identifies a host path of a service. See [`PathCheck`](crate::plan::host_paths::PathCheck).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PathKey(pub u64);

pub type PathStates = BTreeMap<PathKey, PathState>;

/// What is at a path on one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathState {
    /// Nothing, or the file system does not respond.
    Missing,
    /// An empty file or directory on a local file system.
    Empty,
    /// A file or directory with contents on a local file system, or a block device.
    Filled,
    /// A file or directory on a network file system.
    Shared,
    /// A socket, a pipe or a character device.
    Object,
}

/// The result of checking a path on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathFinding {
    pub state: PathState,
    /// The id of the file system that has the path, if it has one.
    pub file_system: Option<u64>,
}

impl Reports {
    /// Replaces the states that this node reports.
    pub(crate) fn report_host_paths(&mut self, states: &PathStates) {
        debug_assert!(states.len() <= PATHS_MAX, "the number of checks is limited");

        let own = self.own();
        let effect = if states.is_empty() {
            own.withdraw(&ItemKey::HostPaths)
        } else {
            Some(own.put(&Item::make(0, &ItemKey::HostPaths, Some(wire::encode(states)))))
        };

        if let Some(effect) = effect {
            self.count_change(self.own, effect);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn item_keeps_its_kind_and_fits_the_most_paths() {
        let states: PathStates = (0..PATHS_MAX as u64).map(|it| (PathKey(u64::MAX - it), PathState::Object)).collect();
        let item = Item::make(0, &ItemKey::HostPaths, Some(wire::encode(&states)));
        assert_eq!((item.kind, item.key.len()), (18, 0));
        assert!(item.read().is_ok() && wire::encode(&states).len() <= ITEM_BYTES_MAX);
    }
}
