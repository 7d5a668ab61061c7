//! Selects the sets of nodes that a what-if simulation applies its fault to.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use shoal_cluster::seed::Stream;

use super::{Nodes, WhatIfError};

/// The most sets that are tried. If there are more, this many are chosen at random.
const SETS_MAX: usize = 120;

/// A selection of node sets, written as `any:COUNT`, `each:LABEL` or a list of names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeSelector {
    /// Every set of this many nodes.
    Any(usize),
    /// For each value of this label, the nodes that have that value. An example is each zone.
    Each(String),
    /// One set, given by node names.
    These(Vec<String>),
}

impl FromStr for NodeSelector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(label) = text.strip_prefix("each:") {
            return Ok(Self::Each(label.to_owned()));
        }
        match text.strip_prefix("any:").map(str::parse) {
            Some(Ok(count)) if count > 0 => Ok(Self::Any(count)),
            Some(_) => Err("`any:` must be followed by a number of nodes, at least 1".to_owned()),
            None => Ok(Self::These(text.split(',').map(str::to_owned).collect())),
        }
    }
}

/// Returns the sets of node indexes, and whether they are only a sample.
pub(super) fn sets(
    nodes: &Nodes,
    selector: &NodeSelector,
    seed: u64,
) -> Result<(Vec<BTreeSet<usize>>, bool), WhatIfError> {
    let count = nodes.node.len();
    let wrong = |what: String| Err(WhatIfError::Declaration(what));

    let (sets, more) = match selector {
        NodeSelector::These(names) => {
            let find = |name: &String| {
                let place = nodes.node.iter().position(|node| node.name == *name);
                place.ok_or_else(|| WhatIfError::Declaration(format!("there is no node {name:?}")))
            };
            (vec![names.iter().map(find).collect::<Result<_, _>>()?], false)
        }
        NodeSelector::Each(label) => {
            let mut sets: BTreeMap<&String, BTreeSet<usize>> = BTreeMap::new();
            for (place, node) in nodes.node.iter().enumerate() {
                if let Some(value) = node.labels.get(label) {
                    sets.entry(value).or_default().insert(place);
                }
            }
            if sets.is_empty() {
                return wrong(format!("no node has the label {label:?}"));
            }
            (sets.into_values().collect(), false)
        }
        NodeSelector::Any(size) if *size > count => {
            return wrong(format!("cannot select {size} nodes: there are only {count}"));
        }
        NodeSelector::Any(size) if sets_count(count, *size) > SETS_MAX => (draw(count, *size, seed), true),
        NodeSelector::Any(size) => (combinations(count, *size), false),
    };

    if sets.iter().any(|set| set.len() == count) {
        return wrong("the selection contains every node: at least one node must stay".to_owned());
    }
    Ok((sets, more))
}

/// Returns the binomial coefficient. After an overflow the result is inexact but still very large.
fn sets_count(count: usize, size: usize) -> usize {
    (0..size.min(count - size)).fold(1, |sets: usize, taken| sets.saturating_mul(count - taken) / (taken + 1))
}

/// Returns every subset of `0..count` with `size` elements.
fn combinations(count: usize, size: usize) -> Vec<BTreeSet<usize>> {
    let mut sets: Vec<BTreeSet<usize>> = vec![BTreeSet::new()];
    for left in (0..size).rev() {
        let extended = sets.iter().flat_map(|set| {
            let first = set.last().map_or(0, |last| last + 1);
            (first..count - left).map(move |next| set.iter().copied().chain([next]).collect())
        });
        sets = extended.collect();
    }
    sets
}

/// Draws [`SETS_MAX`] distinct subsets of `0..count` with `size` elements. More than that many must exist.
fn draw(count: usize, size: usize, seed: u64) -> Vec<BTreeSet<usize>> {
    let mut random = Stream::new(&[3; 32], &format!("drill {seed}"));
    let all: Vec<usize> = (0..count).collect();
    let mut sets: BTreeSet<BTreeSet<usize>> = BTreeSet::new();
    while sets.len() < SETS_MAX {
        sets.insert(random.choose(&all, size).into_iter().collect());
    }
    sets.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::nodes;
    use super::*;

    #[test]
    fn selectors_are_parsed_and_validated() {
        assert_eq!("any:2".parse(), Ok(NodeSelector::Any(2)));
        assert_eq!("each:zone".parse(), Ok(NodeSelector::Each("zone".to_owned())));
        let zones = sets(&nodes(3), &NodeSelector::Each("zone".to_owned()), 1).expect("there are two zones");
        assert_eq!(zones, (vec![[0, 2].into(), [1].into()], false));
        assert!(sets(&nodes(1), &NodeSelector::Each("zone".to_owned()), 1).is_err(), "one node must stay");
        assert!(sets(&nodes(3), &NodeSelector::Each("rack".to_owned()), 1).is_err(), "no node has the label");

        assert_eq!("a,b".parse(), Ok(NodeSelector::These(vec!["a".to_owned(), "b".to_owned()])));
        assert!("any:0".parse::<NodeSelector>().is_err() && "any:x".parse::<NodeSelector>().is_err());
        assert_eq!(combinations(5, 2).len(), 10);

        assert!(sets(&nodes(3), &NodeSelector::Any(3), 1).is_err(), "one node must stay");
        assert!(sets(&nodes(3), &NodeSelector::Any(4), 1).is_err(), "there are only three nodes");
        assert!(sets(&nodes(2), &"n1,n0".parse().expect("the selector is valid"), 1).is_err(), "one node must stay");
    }

    #[test]
    fn sampled_sets_are_spread_and_repeatable() {
        for (count, size) in [(200, 3), (200, 199), (200, 100)] {
            let [once, again] =
                [7, 7].map(|seed| sets(&nodes(count), &NodeSelector::Any(size), seed).expect("the selection is valid"));
            assert!(once == again && once.1 && once.0.len() == SETS_MAX);
            assert!(once.0.iter().all(|set| set.len() == size));
            assert!(size > 3 || once.0.iter().any(|set| set.first() > Some(&20)), "only the first nodes were drawn");
        }

        assert_eq!((sets_count(200, 3), sets_count(40, 38), sets_count(7, 1)), (1_313_400, 780, 7));
        assert_eq!(
            sets(&nodes(16), &NodeSelector::Any(14), 1).map(|(sets, more)| (sets.len(), more)).ok(),
            Some((120, false))
        );
    }
}
