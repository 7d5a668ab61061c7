//! A small set of node numbers.

use std::fmt;
use std::ops::{BitAnd, BitOr, Sub};

/// The largest cluster that the explorer builds.
pub(super) const NODES_MAX: usize = 3;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Nodes(u8);

impl Nodes {
    pub(super) const NONE: Self = Self(0);

    pub(super) fn one(node: usize) -> Self {
        assert!(node < NODES_MAX, "there is no node {node}");
        Self(1 << node)
    }

    /// Returns all sets, including the empty set, with the smaller sets first.
    pub(super) fn all_sets() -> Vec<Self> {
        let mut sets: Vec<Self> = (0..1 << NODES_MAX).map(Self).collect();
        sets.sort_by_key(|set| set.len());
        sets
    }

    pub(super) fn contains(self, node: usize) -> bool {
        self.0 & 1 << node != 0
    }

    pub(super) fn includes(self, other: Self) -> bool {
        (other - self).is_empty()
    }

    pub(super) fn is_empty(self) -> bool {
        self == Self::NONE
    }

    pub(super) fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub(super) fn iter(self) -> impl Iterator<Item = usize> {
        (0..NODES_MAX).filter(move |node| self.contains(*node))
    }
}

impl FromIterator<usize> for Nodes {
    fn from_iter<T: IntoIterator<Item = usize>>(nodes: T) -> Self {
        nodes.into_iter().map(Self::one).fold(Self::NONE, BitOr::bitor)
    }
}

impl BitOr for Nodes {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for Nodes {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for Nodes {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

/// Prints the names of the nodes, such as `node0 node2`.
impl fmt::Display for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.iter().map(|node| format!("node{node}")).collect();
        f.write_str(&names.join(" "))
    }
}
