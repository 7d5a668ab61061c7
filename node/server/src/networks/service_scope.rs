//! Rejects a service that names a local network, and explains how to replace that network.

use bollard::models::{Network, ServiceSpec};
use shoal_cluster::Views;
use shoal_cluster::membership::member::Role;
use shoal_engine::standalone::Error;

use super::{COMPOSE_LABEL, NetworkAccess, check_member, id, is_predefined, name};
use crate::http::error::ApiError;

/// Finds a network that services can use.
///
/// Docker's client looks up the networks of a service this way before it sends the spec, so this error needs the
/// advice too.
pub(super) fn find(node: &NetworkAccess, views: &Views, text: &str) -> Result<Network, ApiError> {
    match only_local(node, views, text) {
        Some(local) => {
            Err(ApiError::NotFound(format!("network {text} not found in the swarm scope: {}", advice(&local))))
        }
        None => super::find(node, views, text, Some("swarm")),
    }
}

/// Returns an error if a service lists a local network. The first words of the message are Docker's.
pub(crate) fn check(node: &NetworkAccess, spec: &ServiceSpec) -> Result<(), Error> {
    let of_task = spec.task_template.as_ref().and_then(|task| task.networks.as_ref());
    let listed = of_task.filter(|networks| !networks.is_empty()).or(spec.networks.as_ref());

    let views = node.cluster.views();
    for target in listed.into_iter().flatten().filter_map(|attachment| attachment.target.as_deref()) {
        if let Some(local) = only_local(node, &views, target) {
            let reason = format!("The network {} cannot be used with services: {}", name(&local), advice(&local));
            return Err(Error::Forbidden(reason));
        }
    }
    Ok(())
}

/// Returns the user-defined local network with exactly this name or ID, unless a cluster network has it too.
fn only_local(node: &NetworkAccess, views: &Views, text: &str) -> Option<Network> {
    // Only a manager can follow the advice.
    if node.cluster.role() != Role::Manager || check_member(&node.cluster).is_err() {
        return None;
    }

    let is_named = |network: &Network| name(network) == text || id(network) == text;
    let local = node.standalone.networks.list().into_iter().find(|local| is_named(local) && !is_predefined(local))?;
    let is_in_cluster = super::find(node, views, text, Some("swarm")).is_ok_and(|network| is_named(&network));
    (!is_in_cluster).then_some(local)
}

fn advice(local: &Network) -> String {
    // Compose would create its network again, and refuses a network that it has not created.
    if local.labels.as_ref().is_some_and(|labels| labels.contains_key(COMPOSE_LABEL)) {
        return "it is a local network of a Compose project. Give it `driver: overlay` and `attachable: true` in the \
                Compose file, and run `docker compose down && docker compose up --detach`"
            .to_owned();
    }

    let name = name(local);
    let internal = if local.internal == Some(true) { " --internal" } else { "" };
    format!(
        "it is a local network, which exists only on this node. Disconnect its containers, and replace it with \
         `shoal network rm {name} && shoal network create --driver overlay --attachable{internal} {name}`"
    )
}
