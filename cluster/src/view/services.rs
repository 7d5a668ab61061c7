//! The list of services in the views. It is cheap to clone because the list and the services are shared.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Ordering;
use core::ops::{Index, IndexMut};

use itertools::{EitherOrBoth, Itertools};

use crate::id::ServiceId;
use crate::intent::Intent;
use crate::intent::model::service::Service;

/// A copy-on-write list of services. Changing a service affects only this list.
#[derive(Clone, Debug, Default)]
pub struct Services {
    list: Arc<Vec<Arc<Service>>>,
    /// The position of each service, sorted by id. Only the lists of the core have this index, until they are edited.
    positions: Option<Arc<[(ServiceId, usize)]>>,
}

/// The services that had one name in two lists.
#[derive(Clone, Copy, Debug)]
pub struct ServiceChange<'a> {
    /// `None` if the service was created.
    pub before: Option<&'a Service>,
    /// `None` if the service was removed.
    pub after: Option<&'a Service>,
}

impl Services {
    pub fn len(&self) -> usize {
        self.list.len()
    }

    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Service> + Clone {
        self.list.iter().map(AsRef::as_ref)
    }

    pub fn get(&self, id: &ServiceId) -> Option<&Service> {
        let Some(positions) = &self.positions else { return self.iter().find(|service| service.id == *id) };

        let (found, position) = *positions.get(positions.partition_point(|(other, _)| other < id))?;
        (found == *id).then(|| &self[position])
    }

    /// Looks up a service by name, ignoring case.
    pub fn named(&self, name: &str) -> Option<&Service> {
        let folded = name.to_ascii_lowercase();
        let index = self.list.binary_search_by(|service| service.spec.name.folded().cmp(folded.as_str())).ok()?;
        Some(&self[index])
    }

    /// Returns the services that were created, updated or removed since the `earlier` list.
    pub fn changed(&self, earlier: &Self) -> BTreeSet<ServiceId> {
        let services = self.changes(earlier).flat_map(|change| change.before.into_iter().chain(change.after));
        services.map(|service| service.id).collect()
    }

    /// Like [`Self::changed`], but returns both versions of each service. Shared services are compared by address.
    pub fn changes<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = ServiceChange<'a>> {
        let shared = if Arc::ptr_eq(&self.list, &earlier.list) { self.len() } else { 0 };
        let pairs = self.list[shared..].iter().merge_join_by(&earlier.list[shared..], |one, other| {
            if Arc::ptr_eq(one, other) { Ordering::Equal } else { one.spec.name.folded().cmp(other.spec.name.folded()) }
        });

        pairs.filter(|pair| !matches!(pair, EitherOrBoth::Both(one, other) if one == other)).map(|pair| {
            let (after, before) = pair.left_and_right();
            ServiceChange { before: before.map(AsRef::as_ref), after: after.map(AsRef::as_ref) }
        })
    }

    /// Catches up with intent. The list and its index stay shared with earlier clones unless they have changed.
    pub(crate) fn follow(&mut self, intent: &Intent) {
        let has_same_length = self.positions.is_some() && self.len() == intent.service_count();
        let pairs = self.list.iter().zip(intent.shared_services());
        let replaced: Vec<_> = pairs.filter(|(known, service)| !Arc::ptr_eq(known, service)).collect();
        if has_same_length && replaced.is_empty() {
            return;
        }

        if !has_same_length || replaced.iter().any(|(known, service)| known.id != service.id) {
            let mut positions: Vec<(ServiceId, usize)> = intent.services().map(|service| service.id).zip(0..).collect();
            positions.sort_unstable();
            self.positions = Some(positions.into());
        }
        self.list = Arc::new(intent.shared_services().cloned().collect());
    }

    /// Returns the list in which `change` has replaced some services, without changing their names or ids. `result`
    /// is what it has made of `earlier`, and supplies the services that are unchanged since.
    pub(super) fn map(
        &self,
        earlier: &Self,
        result: &Self,
        mut change: impl FnMut(&Service) -> Option<Service>,
    ) -> Self {
        if Arc::ptr_eq(&self.list, &earlier.list) {
            return result.clone();
        }

        let known = earlier.list.iter().zip(result.list.iter());
        let pairs = self.list.iter().merge_join_by(known, |one, (other, _)| {
            if Arc::ptr_eq(one, other) { Ordering::Equal } else { one.spec.name.folded().cmp(other.spec.name.folded()) }
        });
        let list = pairs.filter_map(|pair| match pair {
            EitherOrBoth::Both(service, (before, mapped)) if Arc::ptr_eq(service, before) => Some(Arc::clone(mapped)),
            EitherOrBoth::Both(service, _) | EitherOrBoth::Left(service) => {
                Some(change(service).map_or_else(|| Arc::clone(service), Arc::new))
            }
            EitherOrBoth::Right(_) => None,
        });
        Self { list: Arc::new(list.collect()), positions: self.positions.clone() }
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Service> {
        self.edit().iter_mut().map(Arc::make_mut)
    }

    pub fn push(&mut self, service: Service) {
        self.edit().push(Arc::new(service));
    }

    pub fn retain(&mut self, mut wanted: impl FnMut(&Service) -> bool) {
        self.edit().retain(|service| wanted(service));
    }

    fn edit(&mut self) -> &mut Vec<Arc<Service>> {
        self.positions = None;
        Arc::make_mut(&mut self.list)
    }
}

impl PartialEq for Services {
    fn eq(&self, other: &Self) -> bool {
        self.list == other.list
    }
}

impl Eq for Services {}

impl Index<usize> for Services {
    type Output = Service;

    fn index(&self, index: usize) -> &Service {
        &self.list[index]
    }
}

impl IndexMut<usize> for Services {
    fn index_mut(&mut self, index: usize) -> &mut Service {
        Arc::make_mut(&mut self.edit()[index])
    }
}

impl FromIterator<Arc<Service>> for Services {
    fn from_iter<T: IntoIterator<Item = Arc<Service>>>(services: T) -> Self {
        Self { list: Arc::new(services.into_iter().collect()), positions: None }
    }
}

impl From<Vec<Service>> for Services {
    fn from(services: Vec<Service>) -> Self {
        services.into_iter().map(Arc::new).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::intent::Feature;
    use crate::intent::model::service::PARTITION_LABEL;
    use crate::plan::tests::{intent, service};

    proptest! {
        /// Each write names a service, and gives it an id and perhaps a feature, or removes it. Ids may repeat.
        #[test]
        fn indexes_agree_with_linear_searches(
            writes in proptest::collection::vec((0_u8..5, proptest::option::of((0_u8..8, any::<bool>()))), 0..24),
        ) {
            let mut intent = intent(&[], &[]);
            let mut services = Services::default();
            for (version, (name, value)) in (1..).zip(writes) {
                let (id, is_fenced) = value.unwrap_or_default();
                let mut written = service(id, &alloc::format!("s{name}"), 1, version);
                if is_fenced {
                    written.spec.labels.insert(PARTITION_LABEL.into(), "fenced".into());
                }
                let before = intent.service_named(&written.spec.name).cloned();
                if value.is_some() {
                    intent.write_service(version, &written);
                } else {
                    intent.remove_service(version, &written.spec.name);
                }

                let earlier = services.clone();
                services.follow(&intent);
                prop_assert!(services.iter().eq(intent.services()));
                for id in (0..8).map(|number| ServiceId([number; 16])) {
                    prop_assert_eq!(services.get(&id), intent.services().find(|service| service.id == id));
                }

                let changes: Vec<_> = services.changes(&earlier).map(|change| (change.before, change.after)).collect();
                let expected = (before.as_ref(), intent.service_named(&written.spec.name));
                prop_assert_eq!(changes, Vec::from_iter((expected != (None, None)).then_some(expected)));

                let jobs = intent.services().filter(|service| service.spec.mode.is_job());
                prop_assert!(intent.services_with(Feature::Job).eq(jobs));
            }
        }
    }
}
