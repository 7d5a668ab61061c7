//! Restricts the placement of services that mount the volumes of plugins.
//!
//! Such a service runs only on nodes that report all its plugins. Its volumes are claimed like other named volumes,
//! unless the plugin's scope is global. See `docs/internals/placement.md#volume-plugins`.

use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;

use super::placement::NodeInput;
use crate::id::{NodeId, ServiceId};
use crate::intent::Intent;
use crate::intent::model::service::Service;
use crate::intent::model::service::container::{ContainerOptions, MountSource, VolumeName};
use crate::membership::Membership;
use crate::reports::Reports;
use crate::reports::plugins::Scope;

/// The volume plugins of the nodes that are up.
#[derive(Clone, Copy, Debug)]
pub struct Plugins<'a> {
    membership: &'a Membership,
    reports: &'a Reports,
}

impl<'a> Plugins<'a> {
    pub fn new(membership: &'a Membership, reports: &'a Reports) -> Self {
        Self { membership, reports }
    }

    /// Returns a container without the mounts that tie it to no node: unclaimed volumes whose scope is global.
    pub(super) fn without_global<'c>(
        &self,
        intent: &Intent,
        container: &'c ContainerOptions,
    ) -> Cow<'c, ContainerOptions> {
        if container.volume_drivers.is_empty() {
            return Cow::Borrowed(container);
        }

        let is_claimed = |name: &VolumeName| match container.varying_template(name) {
            Some(template) => intent.volumes().keys().any(|claimed| template.matches(claimed)),
            None => intent.volumes().contains_key(name),
        };
        let is_global = |name: &VolumeName| {
            container.driver_of(name).is_some_and(|driver| self.scope(driver.plugin()) == Some(Scope::Global))
        };

        let mut tied = container.clone();
        tied.mounts.retain(|mount| {
            let MountSource::Volume { name: Some(name), .. } = &mount.source else { return true };
            !is_global(name) || is_claimed(name)
        });
        Cow::Owned(tied)
    }

    /// Returns `true` if a mounted volume is known to exist only on the node that creates it.
    pub(crate) fn is_local(&self, container: &ContainerOptions, volume: &VolumeName) -> bool {
        container.driver_of(volume).is_none_or(|driver| self.scope(driver.plugin()) == Some(Scope::Local))
    }

    /// Returns a plugin's scope, or `None` if it answers nowhere. If nodes disagree the scope is local, because a task
    /// that stays on its node never finds an empty volume.
    fn scope(&self, plugin: &str) -> Option<Scope> {
        let up = self.reports.iter().filter(|(node, _)| self.membership.is_up(node));
        up.filter_map(|(_, report)| report.plugins.get(plugin)?.scope()).min()
    }

    /// Returns the nodes that lack a plugin, for each service that needs one.
    ///
    /// Only the revision that the slots move to is considered, so that an update can replace a broken driver.
    pub(super) fn missing(&self, intent: &Intent, nodes: &[Arc<NodeInput>]) -> BTreeMap<ServiceId, BTreeSet<NodeId>> {
        let mut missing = BTreeMap::new();
        for service in intent.services().filter(|service| has_driver(service)) {
            let task = &service.spec.task;
            let lacks_plugin = |node: &NodeId| {
                task.container.volume_drivers.values().any(|driver| !self.answers(node, driver.plugin()))
            };
            missing.insert(service.id, nodes.iter().map(|node| node.id).filter(lacks_plugin).collect());
        }
        missing
    }

    fn answers(&self, node: &NodeId, plugin: &str) -> bool {
        self.reports.of(node).and_then(|report| report.plugins.get(plugin)?.scope()).is_some()
    }
}

/// Returns `true` if the current revision or the base revision of a service mounts the volume of a plugin.
pub(super) fn has_driver(service: &Service) -> bool {
    let mut specs = service.base().map(|base| &base.spec).into_iter().chain([&service.spec]);
    specs.any(|spec| !spec.task.container.volume_drivers.is_empty())
}
