//! A collection of small records of one kind, with one register for each record.
//!
//! The plan does not depend on these records. Concurrent writes are a conflict only if operators have made them.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;

use crate::crdt::Register;
use crate::intent::key::{Key, Kind};
use crate::intent::trust::keyring::{set, values};
use crate::wire::extension::Extensible;

/// A record that is stored in a [`Table`].
pub trait Row: Extensible + Clone {
    const KIND: Kind;

    /// Returns the name of the record's register.
    fn name(&self) -> String;

    /// Among concurrent writes, the record with the greatest precedence wins, and then the latest record.
    fn precedence(&self) -> u64 {
        0
    }

    /// Merges concurrent writes, for a record whose settings operators change independently.
    fn merged(_register: &Register) -> Option<Self> {
        None
    }

    fn key(&self) -> Key {
        Key::of(Self::KIND, self.name())
    }
}

/// All records of one kind, in order of name. Clones are cheap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table<T>(Arc<BTreeMap<String, Arc<T>>>);

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Row> Table<T> {
    pub fn get(&self, name: &str) -> Option<&T> {
        self.0.get(name).map(AsRef::as_ref)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &T> + Clone {
        self.0.values().map(AsRef::as_ref)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the table in which `change` has replaced some records. `result` is what it has made of `earlier`, and
    /// supplies the records that are unchanged since.
    pub(crate) fn map(&self, earlier: &Self, result: &Self, mut change: impl FnMut(&T) -> Option<T>) -> Self {
        if Arc::ptr_eq(&self.0, &earlier.0) {
            return result.clone();
        }

        let rows = self.0.iter().map(|(name, row)| {
            let mapped = match earlier.0.get(name).zip(result.0.get(name)) {
                Some((before, mapped)) if Arc::ptr_eq(before, row) => Arc::clone(mapped),
                Some(_) | None => change(row).map_or_else(|| Arc::clone(row), Arc::new),
            };
            (name.clone(), mapped)
        });
        Self(Arc::new(rows.collect()))
    }

    /// Updates a record after its register has changed. A value that is invalid or under the wrong key is ignored.
    pub(crate) fn refresh(&mut self, key: &Key, register: &Register) {
        let rows = values::<T>(register.versions()).filter(|row| row.name() == key.name);
        let merged = T::merged(register).filter(|row| row.name() == key.name);
        let winner = merged.or_else(|| rows.rev().max_by_key(T::precedence));
        set(Arc::make_mut(&mut self.0), key.name.clone(), winner.map(Arc::new));
    }
}

impl<T: Row> FromIterator<T> for Table<T> {
    fn from_iter<I: IntoIterator<Item = T>>(rows: I) -> Self {
        Self(Arc::new(rows.into_iter().map(|row| (row.name(), Arc::new(row))).collect()))
    }
}
