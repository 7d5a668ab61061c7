//! Decides which objects and names belong to the stacks of a deploy key.
//!
//! An object belongs to the stack in its label. A name belongs to the longest known stack that it starts with, so that
//! `shop` does not get the names of `shop_eu`.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::Views;
use shoal_cluster::intent::model::access::Scope;
use shoal_cluster::intent::model::object::{Data, ObjectName};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::network::Attachment;
use shoal_cluster::intent::model::service::{ServiceSpec, anonymous};

use super::{privileges, stack_of};

/// The cluster, divided into the part inside a scope and the rest.
#[derive(Debug)]
pub struct Ownership<'a> {
    pub(super) views: &'a Views,
    pub(super) scope: &'a Scope,
    /// The stacks that an object or a grant names.
    stacks: BTreeSet<&'a str>,
    /// The specs in use outside the scope.
    pub(super) outside: Vec<&'a ServiceSpec>,
    /// The specs in use inside the scope that are [locked](privileges::is_locked).
    locked: Vec<&'a ServiceSpec>,
}

impl<'a> Ownership<'a> {
    pub fn new(views: &'a Views, scope: &'a Scope) -> Self {
        let scopes = views.monitoring.grants.iter().map(|grant| &grant.scope).chain([scope]);
        let mut stacks: BTreeSet<&str> = scopes.flat_map(|scope| &scope.stacks).map(ObjectName::as_str).collect();
        stacks.extend(views.services.iter().filter_map(|service| stack_of(&service.spec.labels)));
        stacks.extend(views.networks.values().filter_map(|network| stack_of(&network.labels)));
        stacks.extend(views.secrets.values().chain(views.configs.values()).filter_map(|data| stack_of(&data.labels)));

        let mut ownership = Self { views, scope, stacks, outside: Vec::new(), locked: Vec::new() };
        for service in views.services.iter() {
            if ownership.has_object(&service.spec.labels) {
                ownership.locked.extend(views.in_use(service).filter(|spec| privileges::is_locked(spec)));
            } else {
                ownership.outside.extend(views.may_run(service));
            }
        }
        ownership
    }

    pub(super) fn has_object(&self, labels: &BTreeMap<String, String>) -> bool {
        stack_of(labels).is_some_and(|stack| self.scope.has_stack(stack))
    }

    /// Returns the stacks to which a name belongs. There are several only if they differ in case.
    pub(super) fn owners_of(&self, name: &str, separators: &[char]) -> Vec<&'a str> {
        let mut owners: Vec<&str> = self.stacks.iter().copied().collect();
        owners.retain(|stack| has_prefix(name, stack, separators));

        let longest = owners.iter().map(|stack| stack.len()).max();
        owners.retain(|stack| Some(stack.len()) == longest);
        owners
    }

    pub(super) fn has_name(&self, name: &str, separators: &[char]) -> bool {
        let owners = self.owners_of(name, separators);
        !owners.is_empty() && owners.iter().all(|stack| self.scope.has_stack(stack))
    }

    /// Returns the specs whose behaviour the key must not influence.
    pub(super) fn protected(&self) -> impl Iterator<Item = &'a ServiceSpec> {
        self.outside.iter().chain(&self.locked).copied()
    }

    /// A label such as `shoal.certificate` makes a secret a part of the cluster's own configuration.
    pub(super) fn has_data(&self, data: &Data) -> bool {
        self.has_object(&data.labels) && !data.labels.keys().any(|key| key.starts_with("shoal."))
    }

    pub(super) fn has_volume(&self, name: &VolumeName) -> bool {
        self.has_name(name.as_str(), &['_'])
            && !self.protected().any(|spec| spec.may_mount_volume(name))
            && !self.is_reserved(name)
    }

    /// Returns `true` for the name of a home, and of an anonymous volume whose service the key cannot change.
    ///
    /// This goes by the form of the name, because a key must not take a name before its service does. The owner of a
    /// removed service's volume is unknown.
    fn is_reserved(&self, name: &VolumeName) -> bool {
        let parts: Vec<&str> = name.as_str().splitn(4, '.').collect();
        if let [_, slot, "host" | "reads" | "share", _] = parts[..] {
            return slot == "all" || slot.parse::<u32>().is_ok();
        }

        let Some((owner, _)) = anonymous::owner(name) else { return false };
        let exists = self.views.services.named(owner.as_str()).and_then(|it| it.anonymous_slot(name)).is_some();
        !exists || self.protected().any(|spec| spec.name == owner)
    }

    /// Returns `true` if all names that start with this text belong to the scope.
    pub(super) fn has_all_names(&self, prefix: &str) -> bool {
        let mut others = self.stacks.iter().filter(|stack| !self.scope.has_stack(stack));
        self.has_name(prefix, &['_']) && !others.any(|stack| stack.starts_with(prefix))
    }

    pub(super) fn has_network(&self, name: &ObjectName) -> bool {
        self.views.networks.get(name).is_some_and(|network| self.has_object(&network.labels))
    }

    /// Returns `true` if a lower-case alias could mislead a service from outside that is on the same network.
    pub(super) fn is_alias_contested(&self, network: &ObjectName, alias: &str) -> bool {
        let has_guests = self.outside.iter().flat_map(|spec| &spec.networks).any(|other| other.network == *network);
        let is_taken = self.outside.iter().any(|spec| {
            spec.name.folded() == alias || spec.networks.iter().flat_map(aliases).any(|other| other == alias)
        });
        has_guests && (is_taken || alias.contains('.'))
    }

    /// Returns `true` if the scope lists a host, and no service from outside serves any part of it.
    pub(super) fn has_host(&self, host: &str) -> bool {
        let mut served = self.outside.iter().flat_map(|spec| spec.https_routes().unwrap_or_default());
        self.scope.domains.iter().any(|domain| covers(domain, host))
            && !served.any(|(route, _)| covers(&route.host, host) || covers(host, &route.host))
    }
}

/// Returns the aliases of a service on one network, in lower case.
pub(super) fn aliases(attachment: &Attachment) -> Vec<String> {
    let Attachment { network: _, aliases, dotted_aliases } = attachment;
    let mut all: Vec<String> = aliases.iter().map(|alias| alias.folded().to_owned()).collect();
    for alias in dotted_aliases {
        all.push(alias.folded());
    }
    all
}

pub(super) fn has_prefix(name: &str, stack: &str, separators: &[char]) -> bool {
    let parts = name.split_at_checked(stack.len());
    parts.is_some_and(|(start, rest)| start.eq_ignore_ascii_case(stack) && rest.starts_with(separators))
}

fn covers(pattern: &str, host: &str) -> bool {
    pattern == host || pattern.strip_prefix('*').is_some_and(|suffix| host.ends_with(suffix))
}
