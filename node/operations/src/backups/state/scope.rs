//! Selects the part of a backup that an operator has asked for: some services and stacks, with what they need.

use std::collections::BTreeMap;

use anyhow::ensure;
use shoal_api::backups::Restore;
use shoal_cluster::intent::model::deployment::STACK_LABEL;
use shoal_cluster::intent::model::object::{Data, DataKind, Network};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::VolumeName;

use super::{SavedService, State};

pub(super) struct Scope<'a> {
    stacks: &'a [String],
    /// `None` selects everything.
    services: Option<Vec<&'a SavedService>>,
}

impl<'a> Scope<'a> {
    /// Fails if the backup lacks a service or a stack that the request names.
    pub(super) fn new(state: &'a State, request: &'a Restore) -> anyhow::Result<Self> {
        let mut scope = Self { stacks: &request.stacks, services: None };
        if request.services.is_empty() && request.stacks.is_empty() {
            return Ok(scope);
        }

        let advice = "list its contents with --dry-run, or choose an earlier backup with --snapshot";
        for name in &request.services {
            ensure!(
                state.specs().any(|spec| spec.name.as_str() == name),
                "the backup has no service {name:?}: {advice}"
            );
        }
        for name in &request.stacks {
            let has_stack = state.specs().any(|spec| spec.labels.get(STACK_LABEL) == Some(name));
            ensure!(has_stack, "the backup has no stack {name:?}: {advice}");
        }

        let is_named = |spec: &ServiceSpec| request.services.iter().any(|name| name == spec.name.as_str());
        let is_selected = |spec: &ServiceSpec| is_named(spec) || scope.is_in_stack(&spec.labels);
        let selected = state.services.iter().filter(|service| is_selected(&service.spec.0)).collect();
        scope.services = Some(selected);
        Ok(scope)
    }

    pub(super) fn is_everything(&self) -> bool {
        self.services.is_none()
    }

    pub(super) fn has_service(&self, spec: &ServiceSpec) -> bool {
        self.any(|selected| selected.name == spec.name)
    }

    pub(super) fn has_network(&self, network: &Network) -> bool {
        self.is_in_stack(&network.labels)
            || self.any(|spec| spec.networks.iter().any(|one| one.network == network.name))
    }

    pub(super) fn has_data(&self, kind: DataKind, data: &Data) -> bool {
        self.is_in_stack(&data.labels)
            || self.any(|spec| spec.task.container.files.iter().any(|file| file.kind == kind && file.name == data.name))
    }

    pub(super) fn has_volume(&self, name: &VolumeName) -> bool {
        self.any(|spec| mounts(spec, name)) || self.services.iter().flatten().any(|service| service.mounts_volume(name))
    }

    fn any(&self, needs: impl Fn(&ServiceSpec) -> bool) -> bool {
        self.services.as_ref().is_none_or(|services| services.iter().any(|service| needs(&service.spec.0)))
    }

    fn is_in_stack(&self, labels: &BTreeMap<String, String>) -> bool {
        labels.get(STACK_LABEL).is_some_and(|stack| self.stacks.contains(stack))
    }
}

/// Returns `true` if a service mounts a volume or a share.
pub(super) fn mounts(spec: &ServiceSpec, name: &VolumeName) -> bool {
    spec.mounts_volume(name) || spec.task.container.volume_options.contains_key(name)
}
