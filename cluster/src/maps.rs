//! Compares ordered maps.

use alloc::collections::BTreeMap;

use itertools::{EitherOrBoth, Itertools};

/// Returns the keys that have different values in two maps, or are in only one of them.
pub fn changed_keys<'a, K: Ord, V: PartialEq>(
    one: &'a BTreeMap<K, V>,
    other: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    let pairs = one.iter().merge_join_by(other, |one, other| one.0.cmp(other.0));
    pairs
        .filter(|pair| !matches!(pair, EitherOrBoth::Both(one, other) if one.1 == other.1))
        .map(|pair| pair.into_left().0)
}
