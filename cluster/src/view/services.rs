//! Services as views show them: a list that is cheap to copy, however many there are, since each one is shared.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::{Index, IndexMut};

use crate::intent::model::service::Service;

/// A list of services. Who changes one changes it in this list only.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Services(Vec<Arc<Service>>);

impl Services {
    /// Returns how many there are.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if there is none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns all, in order.
    pub fn iter(&self) -> impl Iterator<Item = &Service> + Clone {
        self.0.iter().map(AsRef::as_ref)
    }

    /// Returns all, to change them.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Service> {
        self.0.iter_mut().map(Arc::make_mut)
    }

    /// Adds one at the end.
    pub fn push(&mut self, service: Service) {
        self.0.push(Arc::new(service));
    }

    /// Keeps those that are `wanted`.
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
