//! Deterministically corrupts valid input, to test parsers against broken or malicious peers.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

/// Returns every proper prefix of `good`, and up to 1,000 copies in which bytes were deleted, replaced or inserted.
pub(crate) fn corrupted(good: &[u8]) -> Vec<Vec<u8>> {
    // Prefer boundary values, which are most likely to break lengths and tags.
    let byte = prop_oneof![any::<u8>(), 0..4_u8, 0x7f..0x85_u8, 0xfb..=0xff_u8];
    let edits = vec((any::<Index>(), prop_oneof![4 => vec(byte.clone(), 1), 1 => vec(byte, 0..12)]), 1..4);
    let mut runner = TestRunner::deterministic();

    let changed = (0..1_000).map(|_| {
        let mut bytes = good.to_vec();
        for (at, new) in edits.new_tree(&mut runner).expect("the strategy has no filter").current() {
            let at = at.index(bytes.len());
            bytes.splice(at..=at, new);
        }
        bytes
    });

    (0..good.len()).map(|end| good[..end].to_vec()).chain(changed).filter(|bytes| bytes != good).collect()
}
