//! Imports an archive into a volume.
//!
//! A volume is written only while no task uses it. Its new location is recorded only after all data has arrived.

use std::io;

use bytes::Bytes;
use futures::Stream;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{Command, NodeId};
use shoal_engine::driver::commands::ApplyError;
use shoal_engine::tasks::VolumeRequest;
use shoal_engine::volumes::inventory::InventoryRequest;
use shoal_engine::volumes::users;

use super::transfer::{TransferError, check_unused, open, send};
use super::{VolumeAccess, inventories};
use crate::cluster::ClusterAccess;
use crate::describe::names::node_name;

/// The reason why an archive was not imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("volume {name} lives on node {node}: import it there, then move it")]
    Elsewhere { name: VolumeName, node: String },
    #[error(
        "volume {name} lives on node {node}, which is not up and may have newer data: start that node, or use \
         --force to replace the volume with the archive"
    )]
    HolderDown { name: VolumeName, node: String },
    #[error(
        "node {node} has a local volume {name}, which is not the cluster's volume: choose another node with --node"
    )]
    LocalVolume { name: VolumeName, node: String },
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Apply(#[from] ApplyError),
}

/// Chooses the node that receives an archive. The default is the volume's node if it is up, and otherwise this node.
pub fn destination(
    cluster: &ClusterAccess,
    name: &VolumeName,
    requested: Option<NodeId>,
    force: bool,
) -> Result<NodeId, ImportError> {
    let views = cluster.views();
    if let Some(holder) = views.volumes.get(name) {
        if views.member(holder).is_some_and(|member| member.state.is_up()) {
            if requested.is_some_and(|requested| requested != *holder) {
                return Err(ImportError::Elsewhere { name: name.clone(), node: node_name(&views, holder) });
            }
            return Ok(*holder);
        }

        // The node may only be restarting, and then the archive would replace newer data.
        if !force && !views.removed.contains_key(holder) {
            return Err(ImportError::HolderDown { name: name.clone(), node: node_name(&views, holder) });
        }
    }
    Ok(requested.unwrap_or(cluster.about.id))
}

/// Extracts an archive into a volume on node `at`, and records that node as its location unless it is local.
pub async fn write(
    node: &VolumeAccess,
    name: &VolumeName,
    at: NodeId,
    replace: bool,
    archive: impl Stream<Item = io::Result<Bytes>>,
) -> Result<(), ImportError> {
    if users::is_share(&node.cluster.views(), name) {
        return Err(TransferError::Share(name.clone()).into());
    }
    check_unused(&node.cluster.views(), name)?;

    let is_placed = node.cluster.is_waiting() || node.cluster.views().volumes.get(name) == Some(&at);
    let is_local = !is_placed && is_local(node, name, at).await;
    if !is_placed && node.cluster.views().volumes.contains_key(name) {
        if is_local {
            return Err(ImportError::LocalVolume { name: name.clone(), node: node_name(&node.cluster.views(), &at) });
        }
        node.cluster.check_manager()?;
    }

    let session = open(&node.cluster, at, VolumeRequest::Import { name: name.clone(), replace }).await?;
    // A task may have started in the meantime and written data that the archive lacks.
    send(session, archive, || check_unused(&node.cluster.views(), name)).await?;

    // A service that mounts this name must find the imported data.
    let stays_local = is_local && users::services(&node.cluster.views(), name).is_empty();
    if !is_placed && !stays_local {
        let command = match node.cluster.check_manager() {
            Ok(()) => Command::PlaceVolume { name: name.clone(), node: at },
            Err(_) => Command::ClaimVolume(name.clone()),
        };
        node.cluster.apply(command).await?;
    }

    Ok(())
}

/// Returns `true` if the node `at` reports a local volume with this name.
async fn is_local(node: &VolumeAccess, name: &VolumeName, at: NodeId) -> bool {
    let request = InventoryRequest { names: [name.clone()].into(), ..Default::default() };
    let inventory = inventories::of(node, at, request).await;
    inventory.is_ok_and(|inventory| inventory.volumes.get(name).is_some_and(|copy| copy.is_local))
}
