//! Rejects unsupported spec fields with an error that names the feature, so that no option is silently ignored.

use bollard::models::{
    ServiceSpec, TaskSpec, TaskSpecContainerSpec, TaskSpecContainerSpecIsolationEnum as Isolation,
    TaskSpecContainerSpecPrivileges as Privileges, TaskSpecContainerSpecPrivilegesCredentialSpec as CredentialSpec,
    TaskSpecContainerSpecPrivilegesSeLinuxContext as SeLinuxContext, TaskSpecResources,
};

use crate::http::spec_error::AcceptError;

/// An unsupported feature: whether the spec uses it, the name that users know, and its field.
type Check = (bool, &'static str, &'static str);

/// Returns an error if the spec uses an unsupported feature.
pub(super) fn service(spec: &ServiceSpec) -> Result<(), AcceptError> {
    spec.task_template.as_ref().map_or(Ok(()), task)
}

pub(super) fn check(checks: &[Check]) -> Result<(), AcceptError> {
    match checks.iter().find(|(asked, ..)| *asked) {
        Some(&(_, option, field)) => Err(AcceptError::Unsupported { option, field }),
        None => Ok(()),
    }
}

fn task(task: &TaskSpec) -> Result<(), AcceptError> {
    let runtime = task.runtime.as_deref().unwrap_or_default();
    check(&[
        (task.plugin_spec.is_some(), "plugins as services", "TaskTemplate.PluginSpec"),
        (task.network_attachment_spec.is_some(), "network attachments", "TaskTemplate.NetworkAttachmentSpec"),
        (!matches!(runtime, "" | "container"), "runtimes other than container", "TaskTemplate.Runtime"),
    ])?;
    task.resources.as_ref().map_or(Ok(()), resources)?;
    task.container_spec.as_ref().map_or(Ok(()), container)
}

fn resources(resources: &TaskSpecResources) -> Result<(), AcceptError> {
    check(&[
        (number(resources.swap_bytes), "--memory-swap", "Resources.SwapBytes"),
        (resources.memory_swappiness.is_some(), "--memory-swappiness", "Resources.MemorySwappiness"),
    ])
}

fn container(container: &TaskSpecContainerSpec) -> Result<(), AcceptError> {
    let isolated = matches!(container.isolation, Some(Isolation::PROCESS | Isolation::HYPERV));
    check(&[(isolated, "--isolation", "ContainerSpec.Isolation")])?;
    container.privileges.as_ref().map_or(Ok(()), privileges)
}

fn privileges(privileges: &Privileges) -> Result<(), AcceptError> {
    let credentials = privileges.credential_spec.clone().unwrap_or_default();
    let context = privileges.se_linux_context.clone().unwrap_or_default();

    check(&[
        (credentials != CredentialSpec::default(), "--credential-spec", "Privileges.CredentialSpec"),
        (context != SeLinuxContext::default(), "SELinux", "Privileges.SELinuxContext"),
    ])
}

fn number(number: Option<i64>) -> bool {
    number.is_some_and(|number| number != 0)
}
