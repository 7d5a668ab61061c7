//! Indexes the services by their features, so that the work for a feature skips the services that do not use it.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;

use super::model::service::Service;

/// A property of a service that depends on nothing but the service itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Feature {
    Job,
    /// The service has had a rollout.
    Rollout,
    /// The current version or an earlier version has ports.
    Ports,
    /// The current version or an earlier version has mounts.
    Mounts,
    /// The current version or an earlier version has secrets or configs.
    Files,
    /// The current version or an earlier version has encrypted values.
    EncryptedValues,
}

impl Feature {
    const ALL: [Self; 6] = [Self::Job, Self::Rollout, Self::Ports, Self::Mounts, Self::Files, Self::EncryptedValues];

    fn is_used_by(self, service: &Service) -> bool {
        match self {
            Self::Job => service.spec.mode.is_job(),
            Self::Rollout => service.rollout.is_some(),
            Self::Ports => service.versions().any(|(_, spec)| !spec.endpoint.ports.is_empty()),
            Self::Mounts => service.versions().any(|(_, spec)| !spec.task.container.mounts.is_empty()),
            Self::Files => service.versions().any(|(_, spec)| !spec.task.container.files.is_empty()),
            Self::EncryptedValues => service.versions().any(|(_, spec)| spec.task.has_ciphertext()),
        }
    }
}

/// The services that use each feature, by folded name.
#[derive(Clone, Debug, Default)]
pub(super) struct FeatureIndex([BTreeMap<String, Arc<Service>>; Feature::ALL.len()]);

impl FeatureIndex {
    pub(super) fn services(&self, feature: Feature) -> impl Iterator<Item = &Service> {
        self.0[feature as usize].values().map(AsRef::as_ref)
    }

    /// Records the service that now has a name, or that no service has it.
    pub(super) fn refresh(&mut self, name: &str, service: Option<&Arc<Service>>) {
        for feature in Feature::ALL {
            let users = &mut self.0[feature as usize];
            match service.filter(|service| feature.is_used_by(service)) {
                Some(service) => users.insert(String::from(name), Arc::clone(service)),
                None => users.remove(name),
            };
        }
    }
}
