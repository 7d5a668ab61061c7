//! Pieces: a packet that is longer than the path allows, and cannot be cut as TCP can, travels in several datagrams.
//!
//! Each begins with its index and with how many there are. The datagrams of one packet have numbers in a row.

use std::collections::VecDeque;

use crate::packet::Malformed;

/// Pieces of one packet at most, and packets that wait for pieces.
const PIECES_MAX: u8 = 8;
const WAITING_MAX: usize = 16;

/// Returns the pieces of a packet, of `fits` bytes at most.
pub(super) fn split(packet: &[u8], fits: usize) -> impl Iterator<Item = Vec<u8>> {
    let count = packet.len().div_ceil(fits - 2);
    let parts = packet.chunks(packet.len().div_ceil(count)).enumerate();
    parts.map(move |(index, part)| [&[index as u8, count as u8], part].concat())
}

/// The packets of which some pieces have come, by the number of their first.
#[derive(Debug, Default)]
pub(super) struct Pieces(VecDeque<(u64, Vec<Vec<u8>>)>);

impl Pieces {
    /// Takes the piece that came with this number. Returns the packet if no other is missing.
    pub(super) fn add(&mut self, number: u64, piece: &[u8]) -> Result<Option<Vec<u8>>, Malformed> {
        let [index, count @ ..=PIECES_MAX, part @ ..] = piece else { return Err(Malformed) };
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
    fn pieces_come_together_in_any_order_and_those_of_lost_packets_make_way() {
        let (packet, mut pieces): (Vec<u8>, _) = ((0..3000).map(|n| n as u8).collect(), Pieces::default());
        let parts: Vec<_> = split(&packet, 1172).collect();
        (10..1000).for_each(|number| assert_eq!(pieces.add(number, &parts[0]), Ok(None)));
        assert_eq!(pieces.0.len(), WAITING_MAX);
        assert_eq!([2, 0, 1].map(|n| pieces.add(n as u64, &parts[n])), [Ok(None), Ok(None), Ok(Some(packet))]);
        for broken in [&[0][..], &[0, 0, 1], &[2, 2, 1], &[0, 200, 1]] {
            assert_eq!(pieces.add(0, broken), Err(Malformed));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]
        #[test]
        fn any_pieces_take_bounded_room(all in vec((0..40_u64, vec(0..10_u8, 0..6)), 0..200)) {
            let mut pieces = Pieces::default();
            for (number, piece) in all {
                let packet = pieces.add(number.wrapping_sub(4), &piece).ok().flatten();
                prop_assert!(packet.is_none_or(|packet| packet.len() <= 3 * usize::from(PIECES_MAX)));
                prop_assert!(pieces.0.len() <= WAITING_MAX);
            }
        }
    }
}
