//! The list of services in the views. It is cheap to clone because the services are shared.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Ordering;
use core::ops::{Index, IndexMut};

use itertools::{EitherOrBoth, Itertools};

use crate::id::ServiceId;
use crate::intent::model::service::Service;

/// A copy-on-write list of services. Changing a service affects only this list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Services(Vec<Arc<Service>>);

impl Services {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Service> + Clone {
        self.0.iter().map(AsRef::as_ref)
    }

    /// Looks up a service by name, ignoring case.
    pub fn named(&self, name: &str) -> Option<&Service> {
        let folded = name.to_ascii_lowercase();
        let index = self.0.binary_search_by(|service| service.spec.name.folded().cmp(folded.as_str())).ok()?;
        Some(&self[index])
    }

    /// Returns the services that were created, updated or removed since the `earlier` list.
    pub fn changed(&self, earlier: &Self) -> BTreeSet<ServiceId> {
        let pairs = self.0.iter().merge_join_by(&earlier.0, |one, other| {
            if Arc::ptr_eq(one, other) { Ordering::Equal } else { one.spec.name.folded().cmp(other.spec.name.folded()) }
        });

        let mut changed = BTreeSet::new();
        for pair in pairs.filter(|pair| !matches!(pair, EitherOrBoth::Both(one, other) if one == other)) {
            let (one, other) = pair.left_and_right();
            changed.extend(one.into_iter().chain(other).map(|service| service.id));
        }
        changed
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Service> {
        self.0.iter_mut().map(Arc::make_mut)
    }

    /// Adds a service at its place in the order of names.
    pub fn push(&mut self, service: Service) {
        let index = self.0.partition_point(|other| other.spec.name < service.spec.name);
        self.0.insert(index, Arc::new(service));
    }

    pub fn retain(&mut self, mut wanted: impl FnMut(&Service) -> bool) {
        self.0.retain(|service| wanted(service));
    }
}

impl Index<usize> for Services {
    type Output = Service;

    fn index(&self, index: usize) -> &Service {
        &self.0[index]
    }
}

impl IndexMut<usize> for Services {
    fn index_mut(&mut self, index: usize) -> &mut Service {
        Arc::make_mut(&mut self.0[index])
    }
}

impl FromIterator<Arc<Service>> for Services {
    fn from_iter<T: IntoIterator<Item = Arc<Service>>>(services: T) -> Self {
        Self(services.into_iter().collect())
    }
}

impl From<Vec<Service>> for Services {
    fn from(services: Vec<Service>) -> Self {
        services.into_iter().map(Arc::new).collect()
    }
}
