//! Has the node keep the volumes of a stack together. Only the node knows which volumes are local, and where data is.

use anyhow::Context;
use bollard::models::{MountType, ServiceSpec};
use shoal_client::Client;
use shoal_compose::Stack;

use super::specs::mounts;
use crate::commands::output::Output;

/// Fails if a volume differs from the existing one, or services with common volumes cannot run on one node. Changes
/// nothing.
pub(super) async fn check(name: &str, stack: &Stack, client: &Client) -> anyhow::Result<()> {
    let specs = mounters(stack);
    if !specs.is_empty() {
        client.validate_stack_volumes(name, &specs).await?;
    }
    Ok(())
}

/// Assigns the new volumes of a service to the node that has the volumes with which they must be mounted. Call this
/// just before the service is written, so that a deployment that stops early has assigned nothing for later services.
pub(super) async fn place(
    name: &str,
    stack: &Stack,
    spec: &ServiceSpec,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    let Some(service) = spec.name.as_deref().filter(|_| mounts_named_volume(spec)) else { return Ok(()) };
    let placed = client.place_stack_volumes(name, service, &mounters(stack)).await;
    if let Some(stored) = placed.with_context(|| format!("cannot place the volumes of the service {service}"))? {
        output.stored(&stored);
    }
    Ok(())
}

/// Returns the services that mount named volumes, without their variables, which can make a request too large.
fn mounters(stack: &Stack) -> Vec<ServiceSpec> {
    let mut specs: Vec<ServiceSpec> = stack.services.iter().filter(|spec| mounts_named_volume(spec)).cloned().collect();
    for container in specs.iter_mut().filter_map(|spec| spec.task_template.as_mut()?.container_spec.as_mut()) {
        container.env = None;
    }
    specs
}

fn mounts_named_volume(spec: &ServiceSpec) -> bool {
    mounts(spec).iter().any(|mount| mount.typ == Some(MountType::VOLUME) && mount.source.is_some())
}
