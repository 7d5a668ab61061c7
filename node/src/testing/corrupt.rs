//! For tests of parsers: what a broken or hostile peer could make of good bytes. Always the same.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

/// Returns every beginning of `good`, and a thousand copies in which some bytes were replaced by none, one or several.
pub(crate) fn harmed(good: &[u8]) -> Vec<Vec<u8>> {
    // Lengths and tags go wrong at the edges.
    let byte = prop_oneof![any::<u8>(), 0..4_u8, 0x7f..0x85_u8, 0xfb..=0xff_u8];
    let harms = vec((any::<Index>(), prop_oneof![4 => vec(byte.clone(), 1), 1 => vec(byte, 0..12)]), 1..4);
    let mut runner = TestRunner::deterministic();
    let changed = (0..1_000).map(|_| {
        let mut bytes = good.to_vec();
        for (at, new) in harms.new_tree(&mut runner).expect("nothing is filtered").current() {
            let at = at.index(bytes.len());
            bytes.splice(at..=at, new);
        }
        bytes
    });
    (0..good.len()).map(|end| good[..end].to_vec()).chain(changed).filter(|bytes| bytes != good).collect()
}
