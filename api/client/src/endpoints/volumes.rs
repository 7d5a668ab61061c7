//! Endpoints for volumes and backups.

use std::time::Duration;

use axum::body::Body;
use bollard::models::{VolumeCreateRequest, VolumePruneResponse};
use hyper::Method;
use shoal_api::storage::{ClusterVolumes, MoveEvent, PlannedMove};
use shoal_api::volumes::{PlaceVolume, ShownVolume, VolumeList};

use crate::options::Filters;
use crate::streams::{Backup, Messages};
use crate::{Client, Result};

impl Client {
    /// Lists the volumes of this node, and the shared volumes.
    pub async fn volumes(&self, filters: &Filters) -> Result<VolumeList> {
        self.get(&["volumes"]).filters(filters).parse().await
    }

    pub async fn cluster_volumes(&self, filters: &Filters) -> Result<ClusterVolumes> {
        self.get(&["shoal", "volumes"]).filters(filters).parse().await
    }

    /// Lists the volumes of all nodes without their sizes, so that no node has to read their directories.
    pub async fn unmeasured_volumes(&self) -> Result<ClusterVolumes> {
        self.get(&["shoal", "volumes"]).query("unmeasured", true).parse().await
    }

    /// Finds one volume and its copies on all nodes.
    pub async fn locate_volume(&self, volume: &str) -> Result<ClusterVolumes> {
        self.get(&["shoal", "volumes"]).query("volume", volume).parse().await
    }

    pub async fn create_volume(&self, request: &VolumeCreateRequest) -> Result<ShownVolume> {
        self.post(&["volumes", "create"]).json(request).parse().await
    }

    pub async fn remove_volume(&self, volume: &str, force: bool) -> Result<()> {
        self.delete(&["volumes", volume]).query("force", force).send().await
    }

    pub async fn remove_volume_on(&self, volume: &str, node: &str, force: bool) -> Result<()> {
        self.delete(&["shoal", "volumes", volume]).query("force", force).query("node", node).send().await
    }

    pub async fn prune_volumes(&self, filters: &Filters) -> Result<VolumePruneResponse> {
        self.post(&["volumes", "prune"]).filters(filters).parse().await
    }

    /// Assigns a volume to a node without copying any data.
    pub async fn place_volume(&self, volume: &str, node: &str, force: bool) -> Result<()> {
        let body = PlaceVolume { node: node.to_owned() };
        self.post(&["shoal", "volumes", volume]).query("force", force).json(&body).send().await
    }

    /// Checks whether a move is possible. If `node` is empty, the node chooses the destination.
    pub async fn plan_volume_move(&self, volume: &str, node: &str, force: bool) -> Result<PlannedMove> {
        self.get(&["shoal", "volumes", volume, "relocation"]).query("node", node).query("force", force).parse().await
    }

    /// Moves a volume and its tasks. Dropping the stream cancels the move.
    pub async fn move_volume(&self, volume: &str, node: &str, force: bool) -> Result<Messages<MoveEvent>> {
        self.post(&["shoal", "volumes", volume, "relocation"])
            .query("node", node)
            .query("force", force)
            .messages()
            .await
    }

    /// Exports a volume. The node may pause the tasks that write to it for up to `pause`.
    pub async fn export_volume(&self, volume: &str, node: Option<&str>, pause: Duration) -> Result<Backup> {
        self.get(&["shoal", "volumes", volume, "archive"])
            .query_each("node", node)
            .query("pause", pause.as_millis())
            .open()
            .await
            .and_then(|response| Backup::new(self, response))
    }

    pub async fn import_volume(&self, volume: &str, node: Option<&str>, force: bool, archive: Body) -> Result<()> {
        self.request(Method::PUT, &["shoal", "volumes", volume, "archive"])
            .query_each("node", node)
            .query("force", force)
            .archive(archive)
            .send()
            .await
    }

    pub async fn back_up_node(&self, images: bool, pause: Duration) -> Result<Backup> {
        self.post(&["shoal", "backup"])
            .query("images", images)
            .query("pause", pause.as_millis())
            .open()
            .await
            .and_then(|response| Backup::new(self, response))
    }
}
