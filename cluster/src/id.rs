//! The ids of nodes, services, tasks and other objects.
//!
//! A [`NodeId`] is the node's ed25519 public key, so it is also its libp2p peer id and the key of its TLS certificate.
//! Ids are displayed like Docker's, as 25 characters in base 36. See `docs/internals/protocol.md#ids`.

use alloc::string::String;
use core::cmp::Ordering;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::hash;

/// The length of a displayed id, in characters.
pub const ID_TEXT_LENGTH: usize = 25;

/// The id of a node, which is its ed25519 public key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeId(#[serde(with = "crate::byte_array")] pub [u8; 32]);

/// The id of a service. It never changes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ServiceId(#[serde(with = "crate::byte_array")] pub [u8; 16]);

/// The id of a task, which is one run of one container. A restart creates a new task with a new id.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TaskId(#[serde(with = "crate::byte_array")] pub [u8; 16]);

/// The id of a network, secret or config. It never changes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ObjectId(#[serde(with = "crate::byte_array")] pub [u8; 16]);

impl NodeId {
    /// Returns the key as four numbers.
    pub(crate) fn words(&self) -> [u64; 4] {
        let (words, _) = self.0.as_chunks::<8>();
        [words[0], words[1], words[2], words[3]].map(u64::from_be_bytes)
    }

    /// Returns the 128 bits that users see and type. They are a hash of the key.
    pub fn shown(&self) -> [u8; 16] {
        hash::id128("node", &[&self.0])
    }
}

impl ServiceId {
    /// Derives the id of the service that `author` created with its `counter`-th write in `epoch`.
    pub fn derive(author: &NodeId, epoch: u64, counter: u64) -> Self {
        Self(hash::id128("service", &[&author.0, &epoch.to_be_bytes(), &counter.to_be_bytes()]))
    }
}

impl TaskId {
    /// Derives the id of the `counter`-th task that `node` started in `epoch`.
    pub fn derive(node: &NodeId, epoch: u64, counter: u64) -> Self {
        Self(hash::id128("task", &[&node.0, &epoch.to_be_bytes(), &counter.to_be_bytes()]))
    }
}

impl ObjectId {
    /// Parses a displayed id.
    pub fn parse(text: &str) -> Option<Self> {
        parse(text).map(Self)
    }
}

/// Parses a displayed id into its 128 bits. Upper case is rejected, so that each id has only one spelling.
pub(crate) fn parse(text: &str) -> Option<[u8; 16]> {
    if text.len() != ID_TEXT_LENGTH {
        return None;
    }

    let mut value = 0_u128;
    for character in text.chars() {
        let digit = character.to_digit(36).filter(|_| !character.is_ascii_uppercase())?;
        value = value.checked_mul(36)?.checked_add(u128::from(digit))?;
    }
    Some(value.to_be_bytes())
}

/// The start of a displayed id. Comparing ids with it is much faster than formatting them.
#[derive(Clone, Copy, Debug)]
pub struct IdPrefix {
    /// The lowest and the highest id that start with the text.
    first: u128,
    last: u128,
}

impl IdPrefix {
    /// Returns `None` if no id starts with `text`.
    pub fn parse(text: &str) -> Option<Self> {
        let missing = ID_TEXT_LENGTH.checked_sub(text.len())?;
        let padded = |digit: &str| parse(&[text, digit.repeat(missing).as_str()].concat()).map(u128::from_be_bytes);

        // Not every number with 25 digits fits into 128 bits.
        Some(Self { first: padded("0")?, last: padded("z").unwrap_or(u128::MAX) })
    }

    /// Returns `true` if these bits are displayed with this prefix.
    pub fn matches(self, bits: [u8; 16]) -> bool {
        (self.first..=self.last).contains(&u128::from_be_bytes(bits))
    }
}

/// The id of a rollout, which is a hash of the write that started it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RolloutId(pub u64);

/// Identifies either the update or the rollback of a rollout. Failures of the update do not apply to the rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RolloutDirection(pub u64);

impl RolloutId {
    /// Derives the id of the rollout that `author` started with its `counter`-th write in `epoch`.
    pub fn derive(author: &NodeId, epoch: u64, counter: u64) -> Self {
        Self(hash::rank64("rollout", &[&author.0, &epoch.to_be_bytes(), &counter.to_be_bytes()]))
    }

    /// Returns the id under which the first version of a service is monitored.
    pub fn of_creation(service: &ServiceId) -> Self {
        Self(hash::rank64("rollout-creation", &[&service.0]))
    }

    /// Returns the direction of the update to the new revision.
    pub fn forward(self) -> RolloutDirection {
        RolloutDirection(self.0)
    }

    /// Returns the direction of the rollback.
    pub fn rollback(self) -> RolloutDirection {
        RolloutDirection(hash::rank64("rollout-back", &[&self.0.to_be_bytes()]))
    }
}

/// Orders ids by their bytes. Ids are the keys of most maps, and comparing two integers is faster than comparing
/// bytes.
macro_rules! impl_ord {
    ($type:ty, $halves:expr) => {
        impl Ord for $type {
            fn cmp(&self, other: &Self) -> Ordering {
                let halves: fn(&$type) -> (u128, u128) = $halves;
                halves(self).cmp(&halves(other))
            }
        }

        impl PartialOrd for $type {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }
    };
}

impl_ord!(NodeId, |id| {
    let (halves, _) = id.0.as_chunks::<16>();
    (u128::from_be_bytes(halves[0]), u128::from_be_bytes(halves[1]))
});
impl_ord!(ServiceId, |id| (u128::from_be_bytes(id.0), 0));
impl_ord!(TaskId, |id| (u128::from_be_bytes(id.0), 0));
impl_ord!(ObjectId, |id| (u128::from_be_bytes(id.0), 0));

/// Formats 128 bits as 25 digits in base 36, padded with leading zeros.
fn base36(bits: [u8; 16]) -> String {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    /// The number of digits that fit into 64 bits, which are much faster to divide than 128.
    const GROUP_DIGITS: usize = 12;
    const GROUP: u128 = 36_u128.pow(GROUP_DIGITS as u32);

    let mut value = u128::from_be_bytes(bits);
    let mut text = [b'0'; ID_TEXT_LENGTH];
    for places in text.rchunks_mut(GROUP_DIGITS) {
        let mut group = (value % GROUP) as u64;
        value /= GROUP;
        for place in places.iter_mut().rev() {
            *place = DIGITS[(group % 36) as usize];
            group /= 36;
        }
    }
    text.iter().map(|&byte| char::from(byte)).collect()
}

macro_rules! impl_display {
    ($type:ty, $bits:expr) => {
        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let bits: fn(&$type) -> [u8; 16] = $bits;
                f.write_str(&base36(bits(self)))
            }
        }

        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

impl_display!(NodeId, NodeId::shown);
impl_display!(ServiceId, |id| id.0);
impl_display!(TaskId, |id| id.0);
impl_display!(ObjectId, |id| id.0);

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ids_are_ordered_by_their_bytes(one in any::<[u8; 32]>(), other in any::<[u8; 32]>(), same in 0_usize..33) {
            let mut other = other;
            other[..same].copy_from_slice(&one[..same]);
            prop_assert_eq!(NodeId(one).cmp(&NodeId(other)), one.cmp(&other));

            let half = |bytes: [u8; 32]| bytes.as_chunks::<16>().0[0];
            prop_assert_eq!(TaskId(half(one)).cmp(&TaskId(half(other))), half(one).cmp(&half(other)));
            prop_assert_eq!(parse(&ObjectId(half(one)).to_string()), Some(half(one)));
        }

        #[test]
        fn prefixes_match_like_text(
            id in any::<u128>(),
            other in any::<u128>(),
            shift in 0_u32..128,
            length in 0_usize..26,
        ) {
            let text = TaskId(id.to_be_bytes()).to_string();
            let prefix = IdPrefix::parse(&text[..length]).unwrap();
            for near in [id, id ^ (other >> shift), 0, u128::MAX].map(u128::to_be_bytes) {
                prop_assert_eq!(prefix.matches(near), TaskId(near).to_string().starts_with(&text[..length]));
            }
        }
    }

    #[test]
    fn ids_are_25_characters_of_base_36() {
        assert_eq!(TaskId([0; 16]).to_string(), "0".repeat(25));
        assert_eq!(TaskId([0xff; 16]).to_string(), "f5lxx1zz5pnorynqglhzmsp33");
        assert_eq!(NodeId([7; 32]).to_string().len(), ID_TEXT_LENGTH);

        for bad in ["", "0", "f5lxx1zz5pnorynqglhzmsp34", &"Z".repeat(25), &"ä".repeat(25), &"-".repeat(25)] {
            assert_eq!(parse(bad), None, "{bad}");
        }
        for bad in ["g", "A", "ä", "-", "f5lxx1zz5pnorynqglhzmsp34", &"0".repeat(26)] {
            assert!(IdPrefix::parse(bad).is_none(), "{bad}");
        }
        assert!(IdPrefix::parse("f5").unwrap().matches([0xff; 16]));
    }
}
