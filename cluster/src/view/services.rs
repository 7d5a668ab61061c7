//! The list of services in the views. It is cheap to clone because the services are shared.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::{Index, IndexMut};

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

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Service> {
        self.0.iter_mut().map(Arc::make_mut)
    }

    pub fn push(&mut self, service: Service) {
        self.0.push(Arc::new(service));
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
