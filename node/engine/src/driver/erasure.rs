//! Finds out when the state log has contents that must not stay on the disk.

use std::collections::BTreeSet;

use shoal_cluster::ObjectId;
use shoal_cluster::intent::Intent;
use shoal_cluster::intent::key::Kind;
use shoal_cluster::intent::model::object::DataKind;
use shoal_cluster::record::Record;

/// The versions of secrets and configs at the time of the last write.
#[derive(Debug)]
pub(super) struct Erasure {
    destroyed: BTreeSet<ObjectId>,
    secrets: BTreeSet<ObjectId>,
}

impl Erasure {
    pub(super) fn new(intent: &Intent) -> Self {
        Self { destroyed: BTreeSet::new(), secrets: intent.parts_of_kind(DataKind::Secret).collect() }
    }

    /// Returns `true` if a version was destroyed, or a version of a secret was deleted, since the last call.
    pub(super) fn update(&mut self, intent: &Intent) -> bool {
        let encrypted = intent.encrypted();
        let destroyed = encrypted.destroyed();
        let has_destroyed = !destroyed.is_subset(&self.destroyed);
        self.destroyed = destroyed;

        // The removal of the parts can arrive later than the removal of their secret.
        let deleted = self.secrets.extract_if(.., |parts| encrypted.part_keys(*parts).is_empty()).count();
        self.secrets.extend(intent.parts_of_kind(DataKind::Secret));
        has_destroyed || deleted > 0
    }
}

/// The parts in the log that no secret or config is known to own.
///
/// [`Erasure`] never sees a secret that arrives together with its removal, or that was removed before a restart. Only
/// its parts are left, so any parts without an owner may be secret.
#[derive(Debug, Default)]
pub struct UnownedParts(BTreeSet<ObjectId>);

impl UnownedParts {
    /// Finds the parts in the records that a node has read at its start.
    pub fn in_log(records: &[Vec<u8>]) -> Self {
        Self(parts_in(records).collect())
    }

    /// Adds the parts in new records. Returns `true` if parts were deleted before their owner was known.
    pub(super) fn update(&mut self, intent: &Intent, records: &[Vec<u8>]) -> bool {
        self.0.extend(parts_in(records));
        if self.0.is_empty() {
            return false;
        }

        for parts in intent.parts_of_kind(DataKind::Secret).chain(intent.parts_of_kind(DataKind::Config)) {
            self.0.remove(&parts);
        }
        self.0.extract_if(.., |parts| intent.encrypted().part_keys(*parts).is_empty()).count() > 0
    }
}

fn parts_in(records: &[Vec<u8>]) -> impl Iterator<Item = ObjectId> {
    records.iter().filter_map(|record| match Record::decode(record) {
        Ok(Record::Entry(entry)) if entry.key.kind() == Some(Kind::Part) && entry.version.value.is_some() => {
            entry.key.part_of().map(|(parts, _)| parts)
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use shoal_cluster::NodeId;
    use shoal_cluster::crdt::Actor;
    use shoal_cluster::intent::Entry;
    use shoal_cluster::intent::key::Key;
    use shoal_cluster::intent::model::object::{Data, DataSpec, ObjectName};
    use shoal_cluster::signer::HashSigner;

    use super::*;

    const ID: ObjectId = ObjectId([7; 16]);
    const AUTHOR: NodeId = NodeId([1; 32]);

    fn new_intent() -> Intent {
        Intent::new(Actor { node: AUTHOR, epoch: 1 }, HashSigner::manager())
    }

    fn name() -> ObjectName {
        ObjectName::new("key").unwrap()
    }

    fn records(entries: Vec<Entry>) -> Vec<Vec<u8>> {
        entries.into_iter().map(|entry| Record::Entry(entry).encode()).collect()
    }

    fn create(intent: &mut Intent, kind: DataKind) -> Vec<Vec<u8>> {
        let data = Data {
            id: ID,
            name: name(),
            version: 1,
            index: 0,
            created_ms: 1,
            updated_ms: 1,
            author: AUTHOR,
            labels: BTreeMap::new(),
            spec: DataSpec { bytes: 6, is_template: false },
        };
        let mut entries = intent.write_parts(1, ID, b"leaked");
        entries.push(intent.write_data(1, kind, &data));
        records(entries)
    }

    #[test]
    fn secret_that_arrives_with_its_removal_is_erased_once() {
        let mut intent = new_intent();
        let created = create(&mut intent, DataKind::Secret);
        let removed = records(intent.remove_data(2, DataKind::Secret, &name()));

        let mut unowned = UnownedParts::default();
        assert!(unowned.update(&intent, &[created, removed].concat()));
        assert!(!unowned.update(&intent, &[]));
    }

    #[test]
    fn parts_whose_secret_never_arrives_are_erased() {
        let mut intent = new_intent();
        let mut unowned = UnownedParts::default();
        let parts = records(intent.write_parts(1, ID, b"leaked"));
        assert!(!unowned.update(&intent, &parts));

        let removed = records(vec![intent.write(2, Key::part(&ID, 0), None)]);
        assert!(unowned.update(&intent, &removed));
    }

    #[test]
    fn removed_config_needs_no_rewrite() {
        let mut intent = new_intent();
        let mut unowned = UnownedParts::in_log(&create(&mut intent, DataKind::Config));
        assert!(!unowned.update(&intent, &[]));

        let removed = records(intent.remove_data(2, DataKind::Config, &name()));
        assert!(!unowned.update(&intent, &removed));
    }
}
