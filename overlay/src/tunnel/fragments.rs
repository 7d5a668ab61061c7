//! Fragmentation of packets that exceed the path MTU and cannot be segmented like TCP.
//!
//! Each fragment starts with its index and the fragment count. The fragments of a packet have consecutive sequence
//! numbers.

use std::collections::VecDeque;

use crate::packet::Malformed;

/// The maximum number of fragments per packet.
const FRAGMENTS_MAX: u8 = 8;
/// The maximum number of partly reassembled packets.
const WAITING_MAX: usize = 16;

/// Splits a packet into fragments of at most `fits` bytes.
pub(super) fn split(packet: &[u8], fits: usize) -> impl Iterator<Item = Vec<u8>> {
    let count = packet.len().div_ceil(fits - 2);
    let parts = packet.chunks(packet.len().div_ceil(count)).enumerate();
    parts.map(move |(index, part)| [&[index as u8, count as u8], part].concat())
}

/// Partly reassembled packets, keyed by the sequence number of their first fragment.
#[derive(Debug, Default)]
pub(crate) struct Reassembler(VecDeque<(u64, Vec<Vec<u8>>)>);

impl Reassembler {
    /// Adds the fragment with sequence number `number`. Returns the packet once it is complete.
    pub(super) fn add(&mut self, number: u64, fragment: &[u8]) -> Result<Option<Vec<u8>>, Malformed> {
        let [index, count @ ..=FRAGMENTS_MAX, part @ ..] = fragment else { return Err(Malformed) };
        let first = number.wrapping_sub((*index).into());
        let known = self.0.iter().position(|(waiting, _)| *waiting == first).and_then(|at| self.0.remove(at));
        let mut parts = known.map_or_else(|| vec![Vec::new(); (*count).into()], |(_, parts)| parts);

        *parts.get_mut(usize::from(*index)).ok_or(Malformed)? = part.to_vec();
        if !parts.iter().any(Vec::is_empty) {
            return Ok(Some(parts.concat()));
        }

        self.0.push_front((first, parts));
        self.0.truncate(WAITING_MAX);
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn reassembles_despite_reordering_and_loss() {
        let packet: Vec<u8> = (0..3000).map(|n| n as u8).collect();
        let mut reassembler = Reassembler::default();
        let parts: Vec<_> = split(&packet, 1172).collect();

        for number in 10..1000 {
            assert_eq!(reassembler.add(number, &parts[0]), Ok(None));
        }
        assert_eq!(reassembler.0.len(), WAITING_MAX);
        assert_eq!([2, 0, 1].map(|n| reassembler.add(n as u64, &parts[n])), [Ok(None), Ok(None), Ok(Some(packet))]);

        for broken in [&[0][..], &[0, 0, 1], &[2, 2, 1], &[0, 200, 1]] {
            assert_eq!(reassembler.add(0, broken), Err(Malformed));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]
        #[test]
        fn memory_use_is_limited(all in vec((0..40_u64, vec(0..10_u8, 0..6)), 0..200)) {
            let mut reassembler = Reassembler::default();
            for (number, fragment) in all {
                let packet = reassembler.add(number.wrapping_sub(4), &fragment).ok().flatten();
                prop_assert!(packet.is_none_or(|packet| packet.len() <= 3 * usize::from(FRAGMENTS_MAX)));
                prop_assert!(reassembler.0.len() <= WAITING_MAX);
            }
        }
    }
}
