//! Converts a manager's local network to a cluster network when a service asks for it.
//!
//! In earlier releases, `network create --scope local` created a cluster network, and scripts attach services to it.

use bollard::models::{Network, NetworkCreateRequest, ServiceSpec};
use shoal_cluster::Views;
use shoal_cluster::membership::member::Role;
use shoal_engine::standalone::Error;

use super::{NetworkAccess, check_member, create_in_cluster, find, id, is_local, is_predefined, name, remove_local};
use crate::access::require_admin;
use crate::http::error::ApiError;

/// Finds a cluster network or, on a manager, a user-defined local network with exactly this name or ID.
pub(super) fn find_for_service(node: &NetworkAccess, views: &Views, text: &str) -> Result<Network, ApiError> {
    let is_named = |network: &Network| name(network) == text || id(network) == text;
    let found = find(node, views, text, Some("swarm"));
    if found.as_ref().is_ok_and(is_named)
        || node.cluster.role() != Role::Manager
        || check_member(&node.cluster).is_err()
    {
        return found;
    }

    let mut local = node.standalone.networks.list().into_iter();
    local.find(|network| is_named(network) && !is_predefined(network)).map_or(found, Ok)
}

/// Converts the local networks that a service lists, and returns a warning that names them.
pub(crate) async fn for_service(node: &NetworkAccess, spec: &mut ServiceSpec) -> Result<Option<String>, ApiError> {
    let of_task = spec.task_template.as_mut().and_then(|task| task.networks.as_mut());
    let listed = of_task.filter(|networks| !networks.is_empty()).or(spec.networks.as_mut());

    let mut local: Vec<Network> = Vec::new();
    for target in listed.into_iter().flatten().filter_map(|attachment| attachment.target.as_mut()) {
        let Ok(network) = find_for_service(node, &node.cluster.views(), target) else { continue };
        if is_local(&network) && !is_predefined(&network) {
            require_admin("attach a service to a local network")?;
            check_unused(node, name(&network))?;
            name(&network).clone_into(target);
            if !local.contains(&network) {
                local.push(network);
            }
        }
    }

    for network in &local {
        convert(node, network).await?;
    }

    let names = local.iter().map(name).collect::<Vec<_>>().join(", ");
    Ok((!local.is_empty()).then(|| format!("these local networks now span all nodes and have new IDs: {names}")))
}

fn check_unused(node: &NetworkAccess, network: &str) -> Result<(), Error> {
    let Some(container) = node.standalone.networks.any_member_of(network) else { return Ok(()) };
    Err(Error::Forbidden(format!(
        "services cannot use the local network {network} while container {container} is connected to it: create a \
         network for both with --driver overlay --attachable"
    )))
}

async fn convert(node: &NetworkAccess, network: &Network) -> Result<(), ApiError> {
    let request = NetworkCreateRequest {
        name: name(network).to_owned(),
        internal: network.internal,
        attachable: network.attachable,
        options: network.options.clone(),
        labels: network.labels.clone(),
        ..NetworkCreateRequest::default()
    };

    // In this order, a failure cannot lose the network.
    create_in_cluster(node, request).await?;
    Ok(remove_local(node, network).await?)
}
