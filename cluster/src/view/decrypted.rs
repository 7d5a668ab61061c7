//! Decrypts the specs in the views, as far as this node has their keys. Unchanged specs are not decrypted again.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::Services;
use crate::id::ObjectId;
use crate::intent::Intent;
use crate::intent::conflict::{Conflict, Written};
use crate::intent::model::deployment::Undo;
use crate::intent::model::stored::StoredService;
use crate::intent::model::table::Table;
use crate::wire::extension;

/// The fields of [`Views`](super::Views) that have the same names, and the state that they were decrypted from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Decrypted {
    pub(super) services: Services,
    pub(super) deployments: Table<Undo>,
    stored_services: Services,
    stored_deployments: Table<Undo>,
    /// The ids of this node's keys, and the value of [`Intent::trust_changes`] at which they were listed.
    keys: BTreeSet<ObjectId>,
    trust_changes: u64,
}

impl Decrypted {
    /// Catches up with intent, whose services are `stored`.
    pub(super) fn follow(&mut self, intent: &Intent, stored: &Services) {
        if self.trust_changes != intent.trust_changes() {
            let keys = intent.encrypted().keys_of(&intent.actor().node).collect();
            if keys != self.keys {
                *self = Self { keys, ..Self::default() };
            }
            self.trust_changes = intent.trust_changes();
        }

        let mut decryptor = intent.decryptor();
        self.services = stored.map(&self.stored_services, &self.services, |service| decryptor.service(service));
        self.stored_services = stored.clone();

        let stored = intent.deployments();
        self.deployments = stored.map(&self.stored_deployments, &self.deployments, |undo| decryptor.undo(undo));
        self.stored_deployments = stored.clone();
    }
}

/// Decrypts the services in concurrent or revoked writes.
pub(super) fn conflicts(intent: &Intent, mut conflicts: Vec<Conflict>) -> Vec<Conflict> {
    let mut decryptor = intent.decryptor();
    for Conflict { key, versions } in &mut conflicts {
        for version in versions {
            if let Written::Service(stored) = version.written(key)
                && let Some(service) = decryptor.service(&stored)
            {
                version.value = Some(extension::encode(&StoredService::from(&service)));
            }
        }
    }
    conflicts
}
