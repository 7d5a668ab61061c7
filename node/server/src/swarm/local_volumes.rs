//! Keeps a service from starting with an empty volume while a standalone container's volume of that name has data.
//!
//! The scheduler does not know local volumes. Such a volume is therefore assigned to its node before the service is
//! stored, and that node then makes it a volume of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{Command, NodeId, Views};
use shoal_engine::volumes::inventory::InventoryRequest;
use shoal_operations::access::Permissions;
use shoal_operations::volumes::VolumeAccess;
use shoal_operations::volumes::inventories::{self, Inventories, InventoryError};

use crate::access::denied;
use crate::http::error::ApiError;
use crate::lookup::node_name;

/// Assigns the local volumes that `spec` is about to mount to their nodes. Returns the warnings for the client.
///
/// Fails without assigning any volume if one of them needs a decision.
pub(super) async fn hand_over(
    node: &VolumeAccess,
    previous: Option<&ServiceSpec>,
    spec: &ServiceSpec,
) -> Result<Vec<String>, ApiError> {
    let names = new_volumes(&node.cluster.views(), previous, spec);
    if names.is_empty() {
        return Ok(Vec::new());
    }

    let request = InventoryRequest { names: names.clone(), ..InventoryRequest::default() };
    let inventories = inventories::of_all(node, &request).await;
    let views = node.cluster.views();
    check_answers(&views, &names, &inventories)?;
    let chosen = choose(&views, spec, &names, &inventories)?;

    let service = &spec.name;
    let mut warnings = Vec::new();
    for (name, to) in chosen {
        let place = node_name(&views, &to);
        // A deploy key can create no container, so it never owns a local volume, whatever the volume's labels say.
        if !Permissions::current().is_admin() {
            return Err(denied(format!(
                "{name} is a standalone container's volume on {place}: use another name, or ask an administrator to \
                 run `shoal volume place {name} {place}`"
            )));
        }

        warnings.push(format!("{service} uses the data of the local volume {name} on {place}, and runs on that node"));
        node.cluster.apply(Command::PlaceVolume { name, node: to }).await?;
    }

    Ok(warnings)
}

/// Fails if a node that is up has not listed its volumes, because it may have the data.
fn check_answers(views: &Views, names: &BTreeSet<VolumeName>, inventories: &Inventories) -> Result<(), ApiError> {
    for (id, inventory) in inventories {
        match inventory {
            // Other messages already report a node that is down, and a command that needs a manager.
            Ok(_) | Err(InventoryError::NotUp(_) | InventoryError::NotManager) => {}
            Err(error) => {
                let names = names.iter().map(VolumeName::as_str).collect::<Vec<_>>().join(", ");
                return Err(ApiError::Unavailable(format!(
                    "cannot ask {} whether it has data for {names} ({error}): try again, or create empty volumes \
                     with `shoal volume create`",
                    node_name(views, id)
                )));
            }
        }
    }
    Ok(())
}

/// Returns the volumes that the tasks of `spec` would create. A global service uses the volumes of each node as they
/// are.
fn new_volumes(views: &Views, previous: Option<&ServiceSpec>, spec: &ServiceSpec) -> BTreeSet<VolumeName> {
    if spec.mode.is_global() {
        return BTreeSet::new();
    }

    // A container may have created a volume while the service was scaled to 0.
    let known = match previous {
        Some(previous) if previous.replicas >= spec.replicas => previous.volumes(),
        Some(_) | None => BTreeSet::new(),
    };
    let mut names = spec.volumes();
    names.retain(|name| {
        !known.contains(name) && !views.volumes.contains_key(name) && spec.task.container.driver_of(name).is_none()
    });
    names
}

/// Returns the node of each volume that is a local volume with data.
fn choose(
    views: &Views,
    spec: &ServiceSpec,
    names: &BTreeSet<VolumeName>,
    inventories: &Inventories,
) -> Result<BTreeMap<VolumeName, NodeId>, ApiError> {
    let mut chosen = BTreeMap::new();
    for name in names {
        let mut copies = Vec::new();
        for (id, inventory) in inventories {
            if let Ok(inventory) = inventory
                && let Some(copy) = inventory.data_of(name)
                && copy.is_local
            {
                copies.push((*id, copy));
            }
        }

        let (id, copy) = match copies[..] {
            [] => continue,
            [only] => only,
            _ => {
                let mut places: Vec<String> = copies.iter().map(|(id, _)| node_name(views, id)).collect();
                places.sort();
                return Err(ApiError::Conflict(format!(
                    "the nodes {} each have a local volume {name} with data: choose the one for {} with \
                     `shoal volume place {name} NODE`",
                    places.join(", "),
                    spec.name
                )));
            }
        };

        let place = node_name(views, &id);
        if copy.is_in_use {
            return Err(ApiError::Conflict(format!(
                "a running container on {place} uses the local volume {name}: stop the container, or run \
                 `shoal volume place {name} {place}` to let both use it"
            )));
        }
        if let Some(reason) = obstacle(views, spec, name, id, &chosen) {
            return Err(ApiError::Conflict(format!(
                "the local volume {name} has its data on {place}, but {reason}: move the data with \
                 `shoal volume place {name} {place} && shoal volume move {name} NODE`"
            )));
        }
        chosen.insert(name.clone(), id);
    }
    Ok(chosen)
}

/// Explains why the tasks that mount a volume cannot run on the node `id`.
fn obstacle(
    views: &Views,
    spec: &ServiceSpec,
    name: &VolumeName,
    id: NodeId,
    chosen: &BTreeMap<VolumeName, NodeId>,
) -> Option<String> {
    if let Some(node) = views.inputs.nodes.iter().find(|node| node.id == id)
        && let Some(constraint) = spec.placement.constraints.iter().find(|constraint| !node.meets(constraint))
    {
        return Some(format!("that node does not meet the constraint {constraint}"));
    }

    for other in spec.volumes_with(name) {
        if let Some(holder) = views.volumes.get(&other).or(chosen.get(&other))
            && *holder != id
        {
            return Some(format!("{} also needs the volume {other} on {}", spec.name, node_name(views, holder)));
        }
    }
    None
}
