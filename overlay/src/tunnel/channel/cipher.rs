//! Encryption for the data channel: sequence numbers, key epochs and replay protection.
//!
//! A datagram consists of a header, which is also the nonce, a body and a tag. See
//! `docs/internals/protocol.md#the-data-channel`.

use std::sync::Arc;

use super::key::{Key, NONCE_LEN, Secret, TAG_BYTES};
use crate::packet::forward::DropReason;

/// The bytes that the header and the tag add to a datagram.
pub(super) const OVERHEAD: usize = NONCE_LEN + TAG_BYTES;
/// The bits of a sequence number above this position are its epoch. Each epoch has its own key.
const EPOCH_SHIFT: u32 = 23;
/// The replay window in 64-bit words (RFC 6479). All words but one are available for reordered datagrams.
const WINDOW_WORDS: u64 = 128;

/// Encrypts the datagrams of one shard.
pub(super) struct Sealer {
    secret: Arc<Secret>,
    shard: u8,
    /// The channel ID that the peer chose.
    id: [u8; 3],
    next: u64,
    key: Option<Key>,
}

impl Sealer {
    pub(super) fn new(secret: &Arc<Secret>, shard: u8, id: [u8; 3]) -> Self {
        Self { secret: Arc::clone(secret), shard, id, next: 0, key: None }
    }

    /// Builds an encrypted datagram in place. `fill` writes the body, which is [`OVERHEAD`] bytes shorter.
    pub(super) fn seal(&mut self, kind: u8, datagram: &mut [u8], fill: impl FnOnce(&mut [u8])) {
        let number = self.next;
        self.next += 1;

        if number.is_multiple_of(1 << EPOCH_SHIFT) {
            self.key = None;
        }
        let key = self.key.get_or_insert_with(|| self.secret.key(self.shard, number >> EPOCH_SHIFT));

        let mut nonce = [self.shard << 4 | kind; NONCE_LEN];
        nonce[1..4].copy_from_slice(&self.id);
        nonce[4..].copy_from_slice(&number.to_be_bytes());

        let (header, rest) = datagram.split_at_mut(NONCE_LEN);
        let (body, tag) = rest.split_at_mut(rest.len() - TAG_BYTES);
        header.copy_from_slice(&nonce);
        fill(body);
        tag.copy_from_slice(&key.seal(nonce, body));
    }

    /// Skips to the next epoch, so that the current key is not used again.
    pub(super) fn end_epoch(&mut self) {
        self.next = self.next.next_multiple_of(1 << EPOCH_SHIFT);
    }
}

/// Decrypts the datagrams of one shard and rejects replays.
pub(super) struct Opener {
    secret: Arc<Secret>,
    shard: u8,
    /// The current epoch, followed by the previous epoch.
    epochs: Vec<Epoch>,
}

struct Epoch {
    key: Key,
    newest: u64,
    seen: [u64; WINDOW_WORDS as usize],
}

/// A decrypted datagram.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Opened<'a> {
    pub(super) kind: u8,
    pub(super) number: u64,
    pub(super) is_newest: bool,
    pub(super) body: &'a [u8],
}

impl Opener {
    pub(super) fn new(secret: &Arc<Secret>, shard: u8) -> Self {
        Self { secret: Arc::clone(secret), shard, epochs: Vec::new() }
    }

    /// Decrypts in place. A rejected datagram does not change any state.
    pub(super) fn open<'a>(&mut self, datagram: &'a mut [u8]) -> Result<Opened<'a>, DropReason> {
        let (&mut nonce, rest) = datagram.split_first_chunk_mut::<NONCE_LEN>().ok_or(DropReason::Stranger)?;
        let [first, _, _, _, number @ ..] = nonce;
        let number = u64::from_be_bytes(number);
        let is_newest = self.epochs.first().is_none_or(|latest| number > latest.newest);
        let known = self.epochs.iter().position(|epoch| (epoch.newest ^ number) >> EPOCH_SHIFT == 0);

        let body = match known {
            Some(known) => self.epochs[known].key.open(nonce, rest),
            None if is_newest => {
                let key = self.secret.key(self.shard, number >> EPOCH_SHIFT);
                let body = key.open(nonce, rest);
                if body.is_some() {
                    self.epochs.truncate(1);
                    self.epochs.insert(0, Epoch { key, newest: number, seen: [0; _] });
                }
                body
            }
            None => return Err(DropReason::Replayed),
        };
        let body = body.ok_or(DropReason::Stranger)?;

        let is_new = self.epochs[known.unwrap_or(0)].admit(number);
        is_new.then_some(Opened { kind: first & 0x0f, number, is_newest, body }).ok_or(DropReason::Replayed)
    }
}

impl Epoch {
    /// Records `number`, and returns `true` if it is inside the window and has not been seen before.
    fn admit(&mut self, number: u64) -> bool {
        let word = number / 64;
        let newest = self.newest / 64;
        let bit = 1 << (number % 64);
        if word + WINDOW_WORDS <= newest {
            return false;
        }

        for passed in newest + 1..=word.min(newest + WINDOW_WORDS) {
            self.seen[(passed % WINDOW_WORDS) as usize] = 0;
        }
        self.newest = self.newest.max(number);
        let seen = &mut self.seen[(word % WINDOW_WORDS) as usize];
        std::mem::replace(seen, *seen | bit) & bit == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(with_aes: bool) -> (Sealer, Opener) {
        let secret = Secret::new(&[7; 32], with_aes);
        (Sealer::new(&secret, 1, [1, 2, 3]), Opener::new(&secret, 1))
    }

    fn sealed(sealer: &mut Sealer) -> [u8; OVERHEAD + 4] {
        let mut datagram = [0; _];
        sealer.seal(2, &mut datagram, |body| body.copy_from_slice(b"fish"));
        datagram
    }

    fn is_newest(opener: &mut Opener, datagram: &[u8]) -> Result<bool, DropReason> {
        opener.open(&mut datagram.to_vec()).inspect(|opened| assert_eq!(opened.body, b"fish")).map(|one| one.is_newest)
    }

    #[test]
    fn wire_format_is_stable() {
        let hex = |with_aes| data_encoding::HEXLOWER.encode(&sealed(&mut pair(with_aes).0));
        assert_eq!(hex(true), "1201020300000000000000001acf9968f911cb0753dbff2a9d0c7cdb393cbf71");
        assert_eq!(hex(false), "120102030000000000000000df25d88e855ec411eb60f8d5b14c82d299f11b56");
    }

    #[test]
    fn rejects_modified_and_replayed_datagrams() {
        for (mut sealer, mut opener) in [pair(true), pair(false)] {
            let datagram = sealed(&mut sealer);
            for at in 0..datagram.len() {
                let mut changed = datagram;
                changed[at] ^= 1;
                assert_eq!(is_newest(&mut opener, &changed), Err(DropReason::Stranger));
                assert_eq!(is_newest(&mut opener, &datagram[..at]), Err(DropReason::Stranger));
            }
            assert_eq!(is_newest(&mut opener, &datagram), Ok(true));
            assert_eq!(is_newest(&mut opener, &datagram), Err(DropReason::Replayed));
        }
    }

    #[test]
    fn accepts_late_datagrams_within_the_window() {
        let (mut sealer, mut opener) = pair(true);
        let all: Vec<_> = (0..=64 * 200).map(|_| sealed(&mut sealer)).collect();
        assert!(all[..4000].iter().all(|one| is_newest(&mut opener, one) == Ok(true)));
        assert_eq!(all.iter().rev().filter(|one| is_newest(&mut opener, *one).is_ok()).count(), 1 + 8128);
        assert!(all.iter().all(|one| is_newest(&mut opener, one) == Err(DropReason::Replayed)));
    }

    #[test]
    fn previous_key_works_after_rotation() {
        let (mut sealer, mut opener) = pair(true);
        sealer.next = (1 << EPOCH_SHIFT) - 3;
        let [first, late, too_late, second] = [(); 4].map(|()| sealed(&mut sealer));
        sealer.end_epoch();
        let opened = [first, second, late, sealed(&mut sealer), too_late].map(|one| is_newest(&mut opener, &one));
        assert_eq!(opened, [Ok(true), Ok(true), Ok(false), Ok(true), Err(DropReason::Replayed)]);
    }
}
