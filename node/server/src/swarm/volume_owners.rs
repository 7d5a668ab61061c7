//! Keeps a deploy key from mounting an existing volume that only has the name of one of its own volumes.
//!
//! A volume outlives its stack, and then only its labels show whether `shop_eu_db` belonged to `shop` or to `shop_eu`.
//! The labels are on the volume's node.

use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_engine::volumes::inventory::InventoryRequest;
use shoal_operations::access::{Permissions, stack_of};
use shoal_operations::volumes::{VolumeAccess, inventories};

use crate::access::denied;
use crate::http::error::ApiError;
use crate::lookup;

/// Checks the volumes that `spec` can mount and `previous` could not.
pub(super) async fn check(
    node: &VolumeAccess,
    previous: Option<&ServiceSpec>,
    spec: &ServiceSpec,
) -> Result<(), ApiError> {
    let permissions = Permissions::current();
    if permissions.is_admin() {
        return Ok(());
    }

    let views = node.cluster.views();
    let mut names = spec.volumes();
    names.extend(views.volumes.keys().filter(|name| spec.may_mount_volume(name)).cloned());
    names.retain(|name| is_added(previous, spec, name));

    // Only the nodes know the volumes of global services, so a template needs their whole lists.
    let mut request = InventoryRequest::default();
    if spec.task.container.volume_templates.is_empty() {
        if names.is_empty() {
            return Ok(());
        }
        request.names.clone_from(&names);
    }

    for (id, inventory) in inventories::of_all(node, &request).await {
        let node_name = lookup::node_name(&views, &id);
        if let Ok(inventory) = &inventory {
            names.extend(inventory.volumes.keys().filter(|name| is_added(previous, spec, name)).cloned());
        }

        for name in &names {
            match inventory.as_ref().map(|inventory| inventory.volumes.get(name)) {
                Ok(Some(copy)) if !permissions.manages(stack_of(&copy.labels)) => {
                    return Err(denied(format!(
                        "the volume {name} on {node_name} was not created by one of your stacks: ask an \
                         administrator to deploy this change"
                    )));
                }
                Err(error) if views.volumes.get(name) == Some(&id) => {
                    return Err(ApiError::Unavailable(format!(
                        "cannot ask {node_name} which stack the volume {name} belongs to ({error}): try again later"
                    )));
                }
                Ok(_) | Err(_) => {}
            }
        }
    }
    Ok(())
}

fn is_added(previous: Option<&ServiceSpec>, spec: &ServiceSpec, name: &VolumeName) -> bool {
    spec.may_mount_volume(name) && !previous.is_some_and(|previous| previous.may_mount_volume(name))
}
