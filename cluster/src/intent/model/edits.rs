//! Merges concurrent edits of a record setting by setting, so that a command changes only what it names.
//!
//! A command reads a record, changes a part of it, and writes all of it back. The write also says which settings it
//! has changed, as the update of a service does. See `docs/internals/replication.md#merged-records`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::service::changes::Changes;
use super::service::settings::{Combiner, Setting};
use crate::crdt::{Context, Dot, Version};
use crate::id::ObjectId;
use crate::intent::key::Key;
use crate::intent::{Entry, Intent};
use crate::limits::VALUE_BYTES_MAX;
use crate::wire;
use crate::wire::extension::{self, Extensible, Field};

/// The number of the extension field with the [`Changes`], in all kinds of records.
const CHANGES_FIELD: u16 = 100;

/// The format that added that field. The number is encoded, so it must never change.
const CHANGES_SINCE: u16 = 17;

/// A record whose settings operators change independently. Its extension fields must include [`changes_field`].
pub(crate) trait Editable: Extensible + Clone {
    /// Passes each setting to the combiner, and merges the fields that are not settings.
    fn combine(&mut self, other: &Self, combiner: &mut Combiner<'_>);

    /// Tells apart the objects that were created under the same name. They are never mixed.
    fn identity(&self) -> Option<ObjectId> {
        None
    }

    /// Returns `false` if the record exceeds a limit, as the merge of two valid records can.
    fn is_valid(&self) -> bool {
        true
    }

    /// Adjusts the winner of a conflict, so that it does not delete data which the loser wanted to keep.
    fn protect_data_of(&mut self, _loser: &Self) {}
}

/// Declares the field with the changes. It describes a write and not the record, so only this module accesses it.
pub(crate) const fn changes_field<T>() -> Field<T> {
    Field { number: CHANGES_FIELD, write: |_| None, read: |_, _| Ok(None) }
}

/// One version of a record, or the merge of several.
pub(crate) struct Merged<T> {
    pub(crate) record: T,
    /// The newer format that one of the versions needs, if any.
    pub(crate) needs: Option<u16>,
    /// Whether a change was overridden by a write that had not seen it.
    pub(crate) has_conflict: bool,
    /// The write that has won a conflict, or else the latest write.
    pub(crate) winner: Dot,
    changes: Changes,
    /// The writes that the record includes.
    seen: Context,
}

/// Merges the values of a register, which are sorted newest first. Returns `None` if there is no value.
pub(crate) fn merge<'a, T: Editable>(versions: impl IntoIterator<Item = &'a Version>) -> Option<Merged<T>> {
    versions.into_iter().filter_map(Merged::of).reduce(Merged::merge_earlier)
}

impl<T: Editable> Merged<T> {
    fn of(version: &Version) -> Option<Self> {
        let value = version.value.as_ref()?;
        let (record, needs) = extension::decode::<T>(value).ok()?;
        let changes = extension::field_of::<T>(value, CHANGES_FIELD).and_then(|bytes| wire::decode(&bytes).ok());

        let mut seen = version.context.clone();
        seen.add(version.dot);
        let changes = changes.unwrap_or_default();
        Some(Self { record, needs, has_conflict: false, winner: version.dot, changes, seen })
    }

    /// Returns `true` if the record has no change that was unknown to the author of a concurrent write.
    pub(crate) fn changes_nothing_since(&self, other: &Version) -> bool {
        !self.changes.is_empty() && self.changes.are_covered_by(&other.context)
    }

    fn merge_earlier(self, earlier: Self) -> Self {
        // Earlier releases serve the latest value, and record no changes.
        if self.changes.is_empty() || earlier.changes.is_empty() {
            let differ = !differences(&self.record, &earlier.record).is_empty();
            return self.replace(earlier, differ);
        }
        if self.record.identity() != earlier.record.identity() {
            let is_outdated = earlier.beats(&self, Setting::IDENTITY);
            return if is_outdated { earlier.replace(self, true) } else { self.replace(earlier, true) };
        }

        let mut record = self.record.clone();
        let mut conflict_winner = None;
        let mut takes = |setting| {
            let takes = earlier.beats(&self, setting);
            if self.has_news(&earlier, setting) == earlier.has_news(&self, setting) {
                conflict_winner.get_or_insert(if takes { earlier.winner } else { self.winner });
            }
            takes
        };
        record.combine(&earlier.record, &mut Combiner::new(&mut takes));
        if !record.is_valid() {
            return self.replace(earlier, true);
        }

        if conflict_winner.is_some() {
            record.protect_data_of(&self.record);
            record.protect_data_of(&earlier.record);
        }
        let changes = self.changes.merged(&earlier.changes);
        let winner = conflict_winner.unwrap_or(self.winner);
        Self { record, changes, winner, ..self }.include(&earlier, conflict_winner.is_some())
    }

    /// Lets this record win as a whole.
    fn replace(mut self, loser: Self, is_conflict: bool) -> Self {
        if is_conflict {
            self.record.protect_data_of(&loser.record);
        }
        self.include(&loser, is_conflict)
    }

    fn include(mut self, other: &Self, is_conflict: bool) -> Self {
        self.seen.merge(&other.seen);
        self.needs = self.needs.max(other.needs);
        self.has_conflict |= is_conflict || other.has_conflict;
        self
    }

    /// Returns `true` if this record has a change of a setting that the other record has not seen.
    fn has_news(&self, other: &Self, setting: Setting) -> bool {
        self.changes.last_of(setting).is_some_and(|change| !other.seen.covers(&change.dot))
    }

    /// Returns `true` if this record's value of a setting applies. Clocks decide only between concurrent changes.
    fn beats(&self, other: &Self, setting: Setting) -> bool {
        let rank = |one: &Self| one.changes.last_of(setting).map(|change| change.rank());
        (self.has_news(other, setting), rank(self)) > (other.has_news(self, setting), rank(other))
    }
}

fn differences<T: Editable>(one: &T, other: &T) -> BTreeSet<Setting> {
    let mut found = BTreeSet::new();
    if one.identity() != other.identity() {
        found.insert(Setting::IDENTITY);
    }

    let mut note = |setting| {
        found.insert(setting);
        false
    };
    one.clone().combine(other, &mut Combiner::new(&mut note));
    found
}

impl Intent {
    /// Writes a record, along with the settings in which it differs from `before`. `None` creates a new object.
    pub(crate) fn edit<T: Editable>(&mut self, wall_ms: u64, key: Key, before: Option<&T>, record: &T) -> Entry {
        let value = self.edited(wall_ms, &key, before, record);
        self.write(wall_ms, key, Some(value))
    }

    fn edited<T: Editable>(&self, wall_ms: u64, key: &Key, before: Option<&T>, record: &T) -> Vec<u8> {
        let versions = self.versions(key);
        if before.is_none() && versions.is_empty() {
            return extension::encode(record);
        }

        let settings = before.map_or([Setting::IDENTITY].into(), |before| differences(before, record));
        let earlier = merge::<T>(versions).map_or_default(|merged| merged.changes);
        let changes = earlier.with(self.next_dot(), wall_ms, settings);

        let value = extension::encode_with(record, CHANGES_FIELD, (CHANGES_SINCE, wire::encode(&changes)));
        // Without its changes, a record conflicts with every concurrent write that differs.
        if value.len() <= VALUE_BYTES_MAX { value } else { extension::encode(record) }
    }
}
