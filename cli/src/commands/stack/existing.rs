//! A snapshot of the existing objects, which a deployment plan is computed against.

use std::collections::{BTreeMap, HashMap};

use bollard::models::{Network, Secret, Service, ServiceSpec};
use shoal_api::progress::Progress;
use shoal_api::versions::OutdatedFile;
use shoal_compose::NAMESPACE_LABEL;

use crate::commands::objects::ObjectKind;

/// The existing objects, by name. Configs use the `Secret` type because their JSON has the same shape.
#[derive(Debug, Default)]
pub(super) struct Existing {
    pub(super) networks: BTreeMap<String, Network>,
    secrets: BTreeMap<String, Secret>,
    configs: BTreeMap<String, Secret>,
    /// Keyed by lower-case name, because service names are case-insensitive.
    services: BTreeMap<String, Service>,
    /// The digest or lookup error for each image name. It is empty unless images are resolved on every deployment.
    pub(super) images: BTreeMap<String, Result<String, String>>,
    /// For each secret that the node has compared with the files, whether its contents are equal.
    pub(super) equal_secrets: BTreeMap<String, bool>,
    /// The files whose current version a service lacks, after a rollback or an interrupted deployment.
    pub(super) outdated: Vec<OutdatedFile>,
    /// The state of the replicas of the stack, by service ID.
    pub(super) progress: BTreeMap<String, Progress>,
}

/// An object that belongs to a stack.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Owned<'a> {
    pub(super) kind: ObjectKind,
    pub(super) name: &'a str,
    pub(super) id: &'a str,
}

type Labels = HashMap<String, String>;

impl Existing {
    pub(super) fn new(
        networks: Vec<Network>,
        secrets: Vec<Secret>,
        configs: Vec<Secret>,
        services: Vec<Service>,
    ) -> Self {
        let data = |data: Secret| Some((data.spec.as_ref()?.name.clone()?, data));
        let service = |service: Service| Some((service.spec.as_ref()?.name.as_ref()?.to_ascii_lowercase(), service));
        Self {
            networks: networks.into_iter().filter_map(|network| Some((network.name.clone()?, network))).collect(),
            secrets: secrets.into_iter().filter_map(data).collect(),
            configs: configs.into_iter().filter_map(data).collect(),
            services: services.into_iter().filter_map(service).collect(),
            ..Self::default()
        }
    }

    /// Returns all secrets or all configs, depending on `kind`.
    pub(super) fn data(&self, kind: ObjectKind) -> &BTreeMap<String, Secret> {
        if kind == ObjectKind::Config { &self.configs } else { &self.secrets }
    }

    pub(super) fn service(&self, name: &str) -> Option<&Service> {
        self.services.get(&name.to_ascii_lowercase())
    }

    pub(super) fn specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.services.values().filter_map(|service| service.spec.as_ref())
    }

    /// Returns the objects of a stack, in an order in which they can be removed.
    pub(super) fn of_stack(&self, stack: &str) -> Vec<Owned<'_>> {
        let services = self.services.values().filter_map(|service| {
            let spec = service.spec.as_ref()?;
            is_of(stack, spec.labels.as_ref()).then_some((ObjectKind::Service, &spec.name, &service.id))
        });
        let data = |kind: ObjectKind| {
            self.data(kind).values().filter_map(move |data| {
                let spec = data.spec.as_ref()?;
                is_of(stack, spec.labels.as_ref()).then_some((kind, &spec.name, &data.id))
            })
        };
        let networks = self.networks.values().filter_map(|network| {
            is_of(stack, network.labels.as_ref()).then_some((ObjectKind::Network, &network.name, &network.id))
        });

        let all = services.chain(data(ObjectKind::Secret)).chain(data(ObjectKind::Config)).chain(networks);
        all.filter_map(|(kind, name, id)| Some(Owned { kind, name: name.as_deref()?, id: id.as_deref()? })).collect()
    }
}

/// Returns the name of the stack that an object with these labels belongs to.
pub(super) fn stack_of(labels: Option<&Labels>) -> Option<&str> {
    labels?.get(NAMESPACE_LABEL).map(String::as_str)
}

fn is_of(stack: &str, labels: Option<&Labels>) -> bool {
    stack_of(labels) == Some(stack)
}
