//! Symmetric encryption, and sealing of keys for a single node. See
//! `docs/internals/protocol.md#signatures-and-ciphers`.

use aws_lc_rs::aead::{AES_256_GCM, AES_256_GCM_SIV, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use ed25519_dalek::{SigningKey, VerifyingKey};
use shoal_cluster::NodeId;
use shoal_cluster::signer::vault::SecretKey;
use shoal_sys::random::random;

use super::NodeKey;

/// Encrypts with AES-256-GCM and prepends the random nonce. `name` is authenticated as associated data.
pub(super) fn encrypt(key: &SecretKey, name: &[u8], bytes: &[u8]) -> Vec<u8> {
    let nonce = random::<NONCE_LEN>();
    let mut body = bytes.to_vec();
    cipher(key)
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(name), &mut body)
        .expect("the input is far below the size limit of AES-GCM");
    [&nonce[..], &body].concat()
}

/// Decrypts the output of [`encrypt`]. Returns `None` if the data was modified or the name or key is wrong.
pub(super) fn decrypt(key: &SecretKey, name: &[u8], encrypted: &[u8]) -> Option<Vec<u8>> {
    let (nonce, body) = encrypted.split_first_chunk::<NONCE_LEN>()?;
    let mut body = body.to_vec();
    let length =
        cipher(key).open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(name), &mut body).ok()?.len();
    body.truncate(length);
    Some(body)
}

/// Encrypts with AES-256-GCM-SIV and a fixed nonce, which reveals only whether two inputs with one key are equal.
pub(super) fn encrypt_value(key: &SecretKey, bytes: &[u8]) -> Vec<u8> {
    let mut body = bytes.to_vec();
    value_cipher(key)
        .seal_in_place_append_tag(Nonce::assume_unique_for_key([0; NONCE_LEN]), Aad::empty(), &mut body)
        .expect("the input is far below the size limit of AES-GCM-SIV");
    body
}

/// Decrypts the output of [`encrypt_value`]. Returns `None` if the data was modified or the key is wrong.
pub(super) fn decrypt_value(key: &SecretKey, encrypted: &[u8]) -> Option<Vec<u8>> {
    let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
    let mut body = encrypted.to_vec();
    let length = value_cipher(key).open_in_place(nonce, Aad::empty(), &mut body).ok()?.len();
    body.truncate(length);
    Some(body)
}

/// Encrypts a key so that only `node` can read it. The result is an ephemeral X25519 public key and the ciphertext.
pub(super) fn seal(node: &NodeId, key: &SecretKey) -> Option<Vec<u8>> {
    let theirs = VerifyingKey::from_bytes(&node.0).ok()?.to_montgomery().to_bytes();
    let ephemeral = PrivateKey::generate(&X25519).ok()?;
    let public = ephemeral.compute_public_key().ok()?;
    let shared = agreed(&ephemeral, &theirs, [public.as_ref(), &node.0])?;
    Some([public.as_ref(), &encrypt(&shared, &[], &key.0)].concat())
}

/// Decrypts a key that was sealed for this node.
pub(super) fn unseal(own: &NodeKey, sealed: &[u8]) -> Option<SecretKey> {
    let (public, encrypted) = sealed.split_first_chunk::<32>()?;
    let private =
        PrivateKey::from_private_key(&X25519, &SigningKey::from_bytes(own.secret()).to_scalar_bytes()).ok()?;
    let shared = agreed(&private, public, [public, &own.node_id().0])?;
    decrypt(&shared, &[], encrypted)?.try_into().ok().map(SecretKey)
}

/// Derives the shared key from an X25519 key agreement and both public keys.
fn agreed(private: &PrivateKey, theirs: &[u8], both: [&[u8]; 2]) -> Option<SecretKey> {
    let derive = |secret: &[u8]| {
        let mut key = [0; 32];
        let secret = Salt::new(HKDF_SHA256, b"shoal seal 1").extract(secret);
        secret
            .expand(&both, HKDF_SHA256)
            .and_then(|derived| derived.fill(&mut key))
            .map(|()| SecretKey(key))
            .map_err(drop)
    };
    agree(private, UnparsedPublicKey::new(&X25519, theirs), (), derive).ok()
}

fn cipher(key: &SecretKey) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key.0).expect("the key has the length that AES-256 requires"))
}

fn value_cipher(key: &SecretKey) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM_SIV, &key.0).expect("the key has the length that AES-256 requires"))
}

#[cfg(test)]
mod tests {
    use shoal_cluster::limits::{CONFIG_BYTES_MAX, ENCRYPTION_BYTES_MAX};

    use super::*;

    #[test]
    fn decryption_needs_same_key_and_name() {
        let key = SecretKey(random());
        for bytes in [&b""[..], b"pass", &[3; CONFIG_BYTES_MAX]] {
            let encrypted = encrypt(&key, b"one", bytes);
            assert!(encrypted.len() <= bytes.len() + ENCRYPTION_BYTES_MAX);
            assert_eq!(decrypt(&key, b"one", &encrypted).as_deref(), Some(bytes));
            assert_ne!(encrypt(&key, b"one", bytes), encrypted, "a nonce is never used twice");
            assert_eq!(decrypt(&key, b"other", &encrypted), None);
            assert_eq!(decrypt(&SecretKey(random()), b"one", &encrypted), None);
        }

        assert_eq!(decrypt(&key, b"one", &[0; 5]), None);
        assert!(!encrypt(&key, b"one", b"password").windows(8).any(|part| part == b"password"));
    }

    #[test]
    fn value_has_one_ciphertext_for_each_key() {
        let key = SecretKey(random());
        let other = SecretKey(random());
        let encrypted = encrypt_value(&key, b"password");
        assert!(!encrypted.windows(8).any(|part| part == b"password"));
        assert_eq!(encrypt_value(&key, b"password"), encrypted);
        assert_ne!(encrypt_value(&other, b"password"), encrypted);

        assert_eq!(decrypt_value(&key, &encrypted).as_deref(), Some(&b"password"[..]));
        assert_eq!(decrypt_value(&other, &encrypted), None);
        assert_eq!(decrypt_value(&key, &encrypted[1..]), None);
        assert_eq!(decrypt_value(&key, &[]), None);
    }

    #[test]
    fn sealed_key_needs_its_node_and_intact_data() {
        let node = NodeKey::generate();
        let key = SecretKey(random());
        let sealed = seal(&node.node_id(), &key).unwrap();
        assert_eq!(unseal(&node, &sealed), Some(key));
        assert_eq!(unseal(&NodeKey::generate(), &sealed), None);

        for at in 0..sealed.len() {
            let mut corrupted = sealed.clone();
            corrupted[at] ^= 1;
            assert_eq!(unseal(&node, &corrupted), None, "bit flip at {at}");
            assert_eq!(unseal(&node, &sealed[..at]), None, "truncated at {at}");
        }
    }
}
