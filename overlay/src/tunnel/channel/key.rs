//! Data channel keys, one per direction, shard and epoch. The cipher is AEGIS if both CPUs have AES, else ChaCha20.

use std::sync::Arc;

use aegis::aegis128l::Aegis128L;
pub(super) use aws_lc_rs::aead::NONCE_LEN;
use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce};
use aws_lc_rs::hkdf::{HKDF_SHA256, Prk};

pub(super) const TAG_BYTES: usize = 16;

/// The secret from which the keys of one direction are derived.
pub(super) struct Secret {
    exported: Prk,
    with_aes: bool,
}

pub(super) enum Key {
    Aegis([u8; 16]),
    ChaCha(LessSafeKey),
}

impl Secret {
    pub(super) fn new(exported: &[u8], with_aes: bool) -> Arc<Self> {
        Arc::new(Self { exported: Prk::new_less_safe(HKDF_SHA256, exported), with_aes })
    }

    pub(super) fn key(&self, shard: u8, epoch: u64) -> Key {
        let info: [&[u8]; 2] = [&[shard], &epoch.to_be_bytes()];
        let derived = self.exported.expand(&info, &CHACHA20_POLY1305).expect("a key is no longer than a hash");
        if !self.with_aes {
            return Key::ChaCha(LessSafeKey::new(derived.into()));
        }

        let mut halves = [[0; 16]; 2];
        derived.fill(halves.as_flattened_mut()).expect("the derived key has 32 bytes");
        Key::Aegis(halves[0])
    }
}

impl Key {
    /// Encrypts in place and returns the tag. A nonce must never be reused.
    pub(super) fn seal(&self, nonce: [u8; NONCE_LEN], body: &mut [u8]) -> [u8; TAG_BYTES] {
        match self {
            Self::Aegis(key) => aegis(key, nonce).encrypt_in_place(body, &[]),
            Self::ChaCha(key) => {
                let tag = key.seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), body);
                tag.ok().and_then(|tag| tag.as_ref().try_into().ok()).expect("only gigabytes are too long")
            }
        }
    }

    /// Decrypts a body followed by its tag in place. Returns `None` if the tag is invalid.
    pub(super) fn open<'a>(&self, nonce: [u8; NONCE_LEN], sealed: &'a mut [u8]) -> Option<&'a mut [u8]> {
        match self {
            Self::Aegis(key) => {
                let (body, tag) = sealed.split_last_chunk_mut()?;
                aegis(key, nonce).decrypt_in_place(body, tag, &[]).is_ok().then_some(body)
            }
            Self::ChaCha(key) => key.open_in_place(Nonce::assume_unique_for_key(nonce), Aad::empty(), sealed).ok(),
        }
    }
}

fn aegis(key: &[u8; 16], nonce: [u8; NONCE_LEN]) -> Aegis128L<TAG_BYTES> {
    let mut long = [0; 16];
    long[..NONCE_LEN].copy_from_slice(&nonce);
    Aegis128L::new(key, &long)
}
