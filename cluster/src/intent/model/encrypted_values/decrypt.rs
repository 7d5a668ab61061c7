//! Decrypts the values whose keys this node has. The other values keep their ciphertext.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use super::{Header, Place, ciphertext, decrypt_value, split};
use crate::id::ObjectId;
use crate::intent::Intent;
use crate::intent::model::deployment::{Deployed, Undo};
use crate::intent::model::service::{Service, ServiceSpec, TaskSpec};
use crate::signer::vault::SecretKey;

/// Decrypts specs, and remembers the keys that it has unsealed, which is the expensive step.
pub(crate) struct Decryptor<'a> {
    intent: &'a Intent,
    unsealed: BTreeMap<ObjectId, Option<SecretKey>>,
}

impl Intent {
    pub(crate) fn decryptor(&self) -> Decryptor<'_> {
        Decryptor { intent: self, unsealed: BTreeMap::new() }
    }
}

impl Decryptor<'_> {
    /// Returns the spec from which a container can be started, or `None` unless all its values can be decrypted.
    pub(crate) fn task(&mut self, mut task: TaskSpec) -> Option<TaskSpec> {
        task.replace_values(&mut |place, words| self.value(&place, words));
        (!task.has_ciphertext()).then_some(task)
    }

    pub(crate) fn spec(&mut self, mut spec: ServiceSpec) -> ServiceSpec {
        self.decrypt(&mut spec);
        spec
    }

    /// Returns a service with all its versions decrypted, or `None` if that would change nothing.
    pub(crate) fn service(&mut self, stored: &Service) -> Option<Service> {
        if !stored.versions().any(|(_, spec)| self.has_any_key(spec)) {
            return None;
        }

        let mut service = stored.clone();
        self.decrypt(&mut service.spec);
        for kept in &mut service.history {
            self.decrypt(&mut kept.spec);
        }

        // A run refers to the current spec by a hash that is not stored, and that has now changed.
        let before = stored.spec_revision();
        let after = service.spec_revision();
        for run in service.scheduled.iter_mut().flat_map(|scheduled| &mut scheduled.runs.recent) {
            if run.spec == before {
                run.spec = after;
            }
        }
        Some(service)
    }

    /// Returns the record of a deployment with its specs decrypted, or `None` if that would change nothing.
    pub(crate) fn undo(&mut self, stored: &Undo) -> Option<Undo> {
        if !stored.specs().any(|spec| self.has_any_key(spec)) {
            return None;
        }

        let mut undo = stored.clone();
        if let Deployed::UpdatedService(before) | Deployed::RemovedService(before) = &mut undo.change {
            self.decrypt(&mut before.spec);
        }
        if let Some(after) = &mut undo.after {
            self.decrypt(&mut after.0);
        }
        Some(undo)
    }

    fn has_any_key(&self, spec: &ServiceSpec) -> bool {
        spec.value_keys().iter().any(|key| self.intent.encrypted().holds(key, &self.intent.actor.node))
    }

    fn decrypt(&mut self, spec: &mut ServiceSpec) {
        spec.replace_values(&mut |place, words| self.value(&place, words));
    }

    /// Returns `None` if the value is not encrypted, or if this node cannot decrypt it.
    pub(super) fn value(&mut self, place: &Place, words: &[String]) -> Option<Vec<String>> {
        let (header, body) = split(ciphertext(words)?)?;
        let named = Header::parse(header)?.key();

        // A manager derives the key from the ring. A worker has received the derived key itself.
        let derived = self.unseal(named.ring).map(|ring| ring.derive(&named.id.0));
        let key = derived.or_else(|| self.unseal(named.id))?;
        decrypt_value(&*self.intent.signer, &key, place, body)
    }

    fn unseal(&mut self, id: ObjectId) -> Option<SecretKey> {
        let intent = self.intent;
        let unseal = || intent.signer.unseal(intent.encrypted().sealed(&id, &intent.actor.node)?);
        *self.unsealed.entry(id).or_insert_with(unseal)
    }
}
