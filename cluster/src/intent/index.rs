//! Computes Docker's `Version.Index`, which protects updates against lost writes.
//!
//! An update must name the index that its client read, so it cannot replace a write that the client has not seen. A
//! plain write counter would not be enough, because both sides of a partition can reach the same count. The index
//! therefore combines the counter with a hash of the visible writes.

use super::conflict;
use crate::crdt::{Register, Version};
use crate::hash;
use crate::limits::TOMBSTONE_HORIZON;
use crate::mutation::{self, Mutation};

/// The number of low bits that hold the hash.
const HASH_BITS: u32 = 20;
/// The total number of bits. JavaScript cannot represent larger integers exactly.
const BITS: u32 = 53;

/// Returns the index of an object that was written `count` times. A higher count gives a higher index.
pub(super) fn index(count: u64, register: &Register) -> u64 {
    let words = |version: &Version| {
        let actor = version.dot.actor;
        let node = actor.node.0.as_chunks::<8>().0.iter().map(|bytes| u64::from_be_bytes(*bytes));
        node.chain([actor.epoch, version.dot.counter]).collect::<alloc::vec::Vec<_>>()
    };

    let shown = conflict::shown(register.versions(), TOMBSTONE_HORIZON);
    let counted_only = mutation::on(Mutation::OverwrittenUnread);
    let hash = if counted_only { 0 } else { hash::quick(shown.into_iter().flat_map(words)) >> (u64::BITS - HASH_BITS) };

    let count_max = (1 << (BITS - HASH_BITS)) - 1;
    (count.min(count_max) << HASH_BITS) | hash
}

/// Extracts the write counter from an index.
pub fn count(index: u64) -> u64 {
    index >> HASH_BITS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Stamp;
    use crate::crdt::{Actor, Context, Dot};
    use crate::id::NodeId;
    use crate::signer::AuthorProof;

    /// Creates a version. A `value` of `None` makes it a tombstone.
    fn write(node: u8, wall_ms: u64, value: Option<u8>) -> Version {
        Version {
            dot: Dot::new(Actor { node: NodeId([node; 32]), epoch: 1 }, 1),
            context: Context::default(),
            stamp: Stamp { wall_ms, logical: 0 },
            value: value.map(|byte| [byte].into()),
            proof: AuthorProof::default(),
        }
    }

    fn of(count: u64, writes: &[&Version]) -> u64 {
        let mut register = Register::default();
        for version in writes {
            register.join((*version).clone());
        }
        index(count, &register)
    }

    #[test]
    fn index_depends_on_count_and_writes() {
        let horizon_ms = TOMBSTONE_HORIZON.as_millis() as u64;
        let one = write(1, horizon_ms, Some(1));
        let other = write(2, horizon_ms + 1, Some(2));
        let read = of(2, &[&one]);

        assert_ne!(read, of(2, &[&other]), "a different write");
        assert_ne!(read, of(2, &[&one, &other]), "a conflicting write");
        assert_ne!(read, of(2, &[&one, &write(2, 1, None)]), "a conflicting removal");
        assert_eq!(read, of(2, &[&one, &write(2, 0, None)]), "a tombstone past the horizon is ignored");
        assert_eq!(of(2, &[&one, &other]), of(2, &[&other, &one]));

        assert!(read < of(3, &[&other]));
        assert!((1 << HASH_BITS..1 << BITS).contains(&of(1, &[&one])), "an index never looks like a plain counter");
        assert!(of(u64::MAX, &[&one]) < 1 << BITS);
    }
}
