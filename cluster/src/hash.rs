//! Hash functions that give the same result on every node.
//!
//! Most use SHA-256 with a separate domain for each purpose. The standard library's hasher is never used, because its
//! results differ between processes and versions.

use sha2::{Digest, Sha256};

/// Returns the SHA-256 of the domain and the parts. Each is prefixed with its length, so different lists cannot
/// collide.
pub fn digest(domain: &str, parts: &[&[u8]]) -> [u8; 32] {
    let mut hasher = Sha256::new();
    for part in core::iter::once(domain.as_bytes()).chain(parts.iter().copied()) {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    hasher.finalize().into()
}

/// The digest of a set, which can be updated in constant time and does not depend on the order of updates.
///
/// It is the sum of the digests of the elements, computed in four 64-bit words.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sum([u64; 4]);

impl Sum {
    /// Adds an element, given by its digest.
    pub fn add(&mut self, element: &[u8; 32]) {
        self.change(element, u64::wrapping_add);
    }

    /// Removes an element that was added before.
    pub fn remove(&mut self, element: &[u8; 32]) {
        self.change(element, u64::wrapping_sub);
    }

    /// Hashes the sum again, so that the result reveals nothing about the elements.
    pub fn digest(&self, domain: &str) -> [u8; 32] {
        digest(domain, &self.0.map(u64::to_be_bytes).each_ref().map(<[u8; 8]>::as_slice))
    }

    fn change(&mut self, element: &[u8; 32], operation: fn(u64, u64) -> u64) {
        for (word, bytes) in self.0.iter_mut().zip(element.as_chunks::<8>().0) {
            *word = operation(*word, u64::from_be_bytes(*bytes));
        }
    }
}

/// Returns a fast, non-cryptographic hash.
///
/// Use it only for lists of a fixed length, and only where a deliberate collision would harm no one but its author.
pub fn quick(words: impl Iterator<Item = u64>) -> u64 {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    for word in words {
        // Multiply and fold, as in wyhash. The constants are odd and have no pattern.
        let wide = u128::from(state ^ word) * 0xd6e8_feb8_6659_fd93;
        state = (wide as u64) ^ ((wide >> 64) as u64).wrapping_add(0xa076_1d64_78bd_642f);
    }
    state ^ (state >> 29)
}

/// Returns the first 128 bits of [`digest`].
pub fn id128(domain: &str, parts: &[&[u8]]) -> [u8; 16] {
    let mut bits = [0; 16];
    bits.copy_from_slice(&digest(domain, parts)[..16]);
    bits
}

/// Returns the first 64 bits of [`digest`], as a number.
pub fn rank64(domain: &str, parts: &[&[u8]]) -> u64 {
    let mut bits = [0; 8];
    bits.copy_from_slice(&digest(domain, parts)[..8]);
    u64::from_be_bytes(bits)
}
