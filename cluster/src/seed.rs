//! Derives an independent stream of random numbers for each purpose from the seed that the caller provides.

use alloc::vec::Vec;

use chacha20::ChaCha8Rng;
use chacha20::rand_core::{Rng, SeedableRng};

use crate::hash;

/// A reproducible stream of random numbers for one purpose.
#[derive(Debug)]
pub struct Stream(ChaCha8Rng);

impl Clone for Stream {
    fn clone(&self) -> Self {
        Self(ChaCha8Rng::deserialize_state(&self.0.serialize_state()))
    }
}

impl Stream {
    /// Creates the stream for one purpose. Drawing from the streams of other purposes does not affect it.
    pub fn new(seed: &[u8; 32], purpose: &str) -> Self {
        Self(ChaCha8Rng::from_seed(hash::digest(purpose, &[seed])))
    }

    /// Returns the next 64 bits.
    #[expect(clippy::should_implement_trait, reason = "the stream is endless, so it should not be collectable")]
    pub fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number below `bound`, which must not be zero. The bias is less than 2⁻⁶⁴ × `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        let wide = u128::from(self.next()) * u128::from(bound);
        (wide >> 64) as u64
    }

    /// Shuffles in place with the Fisher-Yates algorithm.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.below(last as u64 + 1) as usize);
        }
    }

    /// Returns up to `count` distinct items in random order, using Floyd's sampling followed by a shuffle.
    pub fn choose<T: Clone>(&mut self, items: &[T], count: usize) -> Vec<T> {
        let count = count.min(items.len());
        let mut indices = Vec::with_capacity(count);
        for last in items.len() - count..items.len() {
            let index = self.below(last as u64 + 1) as usize;
            indices.push(if indices.contains(&index) { last } else { index });
        }

        self.shuffle(&mut indices);
        indices.into_iter().map(|index| items[index].clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recorded seeds of the simulator reproduce their runs only while these numbers stay the same.
    #[test]
    fn stream_and_its_clone_follow_chacha8() {
        let mut stream = Stream::new(&[7; 32], "test");
        assert_eq!(stream.next(), 0x9b2c_4460_aa32_ced0);

        let mut clone = stream.clone();
        for _ in 1..40 {
            assert_eq!(clone.next(), stream.next());
        }
        assert_eq!(stream.next(), 0x04cf_a98d_b8ff_9a47);
    }
}
