//! Encrypts the next spec of a service, so that it has a new revision only if its tasks really change.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

use super::{Header, Place, SALT_BYTES, ciphertext, encrypt_value, is_ciphertext};
use crate::intent::Intent;
use crate::intent::model::service::{Service, ServiceSpec, TaskSpec};
use crate::signer::vault::SecretKey;
use crate::wire;

/// A value in plain text, with its place.
type Value = (Place, Vec<String>);

impl Intent {
    /// Gives the next spec of a service the ciphertexts that the service already has for its values.
    ///
    /// Returns `false` if the spec must stay in plain text, because it describes tasks that were started without
    /// encryption, and that a new revision would replace.
    pub(crate) fn reuse_ciphertexts(&self, current: &Service, spec: &mut ServiceSpec) -> bool {
        let mut decryptor = self.decryptor();

        let mut running = self.in_use(current).map(|running| &running.task);
        let same = running.find(|stored| {
            stored.force_update == spec.task.force_update
                && decryptor.task((*stored).clone()).is_some_and(|task| task.differs_only_in_contents(&spec.task))
        });
        if let Some(stored) = same {
            spec.task.copy_values(stored);
            if !stored.value_texts().all(is_ciphertext) {
                return false;
            }
        }

        // The newest version comes first, and wins. With the history, undoing a change restores its revision.
        let mut known: BTreeMap<Value, Vec<String>> = BTreeMap::new();
        for (_, version) in current.versions() {
            version.clone().replace_values(&mut |place, words| {
                let plain = decryptor.value(&place, words)?;
                known.entry((place, plain)).or_insert_with(|| words.to_vec());
                None
            });
        }
        spec.replace_values(&mut |place, words| known.get(&(place, words.to_vec())).cloned());
        true
    }

    /// Encrypts the values that are still in plain text, with one new key. `owner` is unique to the service.
    ///
    /// The keys that workers already have do not decrypt the new values. Managers that make the same change
    /// concurrently get the same ciphertext, so their writes do not conflict.
    pub(crate) fn encrypt_values(&self, ring: &SecretKey, owner: &[u8], spec: &mut ServiceSpec) {
        let values = spec.plain_values();

        // The salt is public, but nobody can check a guess against it without the ring.
        let mut salt = [0; SALT_BYTES];
        salt.copy_from_slice(&ring.derive(&wire::encode(&("salt", owner, &values))).0[..SALT_BYTES]);
        let header = Header { ring: ring.id(), salt };
        let key = ring.derive(&header.key().id.0);

        spec.replace_values(&mut |place, words| {
            ciphertext(words).is_none().then(|| vec![encrypt_value(&*self.signer, header, &key, &place, words)])
        });
    }
}

impl ServiceSpec {
    pub(crate) fn has_plain_values(&self) -> bool {
        !self.plain_values().is_empty()
    }

    /// Returns `true` if `other` has every value that this spec has in plain text, and in plain text too.
    pub(crate) fn reveals_no_more_than(&self, other: &Self) -> bool {
        self.plain_values().is_subset(&other.plain_values())
    }

    fn plain_values(&self) -> BTreeSet<Value> {
        let mut values = BTreeSet::new();
        self.clone().replace_values(&mut |place, words| {
            if ciphertext(words).is_none() {
                values.insert((place, words.to_vec()));
            }
            None
        });
        values
    }
}

impl TaskSpec {
    fn copy_values(&mut self, from: &Self) {
        self.env.clone_from(&from.env);
        self.command.clone_from(&from.command);
        self.args.clone_from(&from.args);
        self.health.clone_from(&from.health);
    }
}
