//! Presents and removes the homes of host paths.
//!
//! `GET /volumes` lists no homes, because Docker's clients expect that they can mount, measure and prune each entry.
//! A request that names a home still finds it.

use std::collections::{BTreeMap, HashMap};

use shoal_api::storage::ClusterVolume;
use shoal_api::timestamp::rfc3339;
use shoal_api::volumes::{HOME_DRIVER, ShownVolume};
use shoal_cluster::intent::model::home::{Home, HomeKind};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{Command, NodeId, Views};
use shoal_operations::volumes::VolumeAccess;
use shoal_operations::volumes::homes::{self, HomeRefusal};

use super::DRIVER;
use crate::http::error::ApiError;
use crate::lookup;

/// Returns the rows of all homes for `GET /shoal/volumes`.
pub(super) fn list(views: &Views, own: NodeId) -> impl Iterator<Item = ClusterVolume> {
    views.homes.iter().map(move |(name, (node, home))| {
        let node = tied_to(*node, home);
        ClusterVolume {
            name: name.to_string(),
            driver: HOME_DRIVER.to_owned(),
            node: node.map(|node| lookup::node_name(views, &node)),
            here: node == Some(own),
            lost: node.is_some_and(|node| !views.is_up(&node)),
            assigned: node.is_some(),
            services: homes::user(views, name).map(|service| service.spec.name.to_string()).into_iter().collect(),
            mountpoint: home.path.clone(),
            ..ClusterVolume::default()
        }
    })
}

/// Returns a home in the format of a Docker volume.
pub(super) fn find(views: &Views, name: &VolumeName) -> Option<ShownVolume> {
    let (node, home) = views.homes.get(name)?;
    let kind = match home.kind {
        HomeKind::Written => "written",
        HomeKind::Read => "read",
        HomeKind::Shared => "shared",
    };
    let status = [
        ("Node", tied_to(*node, home).map_or_else(|| "any".to_owned(), |node| lookup::node_name(views, &node))),
        ("Service", home.service.to_string()),
        ("Slot", home.slot.map_or_else(|| "all".to_owned(), |slot| slot.to_string())),
        ("Kind", kind.to_owned()),
    ];

    Some(ShownVolume {
        name: name.to_string(),
        driver: HOME_DRIVER.to_owned(),
        mountpoint: home.path.clone(),
        created_at: rfc3339(0),
        labels: HashMap::new(),
        scope: DRIVER.to_owned(),
        options: HashMap::new(),
        status: BTreeMap::from(status.map(|(key, value)| (key.to_owned(), value))),
    })
}

/// Gives up a home, wherever its node is. The files stay.
pub(super) async fn remove(node: &VolumeAccess, name: VolumeName, force: bool) -> Result<(), ApiError> {
    node.cluster.check_manager()?;
    if !force {
        homes::check_remove(&node.cluster.views(), &name)?;
    }
    node.cluster.apply(Command::ReleaseVolume(name)).await?;
    Ok(())
}

fn tied_to(node: NodeId, home: &Home) -> Option<NodeId> {
    (home.kind != HomeKind::Shared).then_some(node)
}

impl From<HomeRefusal> for ApiError {
    fn from(refusal: HomeRefusal) -> Self {
        Self::Conflict(refusal.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_cluster::intent::model::service::container::{Mount, MountSource};
    use shoal_engine::testing::cluster::{node, views};

    use super::*;

    #[test]
    fn home_shows_its_node_its_path_and_its_service() {
        let mut views = views();
        let source = MountSource::Bind("/srv/db".to_owned());
        views.services[0].spec.task.container.mounts =
            vec![Mount { target: "/data".to_owned(), read_only: false, source }];

        let service = views.services[0].spec.name.clone();
        let path = "/srv/db".to_owned();
        let written = Home { service, slot: Some(1), path, kind: HomeKind::Written, file_system: None };
        let shared = Home { slot: None, path: "/nfs".to_owned(), kind: HomeKind::Shared, ..written.clone() };
        views.homes = Arc::new([written.clone(), shared].map(|home| (home.name(), (node(3), home))).into());

        let rows: Vec<ClusterVolume> = list(&views, node(1)).collect();
        let shown: Vec<_> = rows
            .iter()
            .map(|row| (row.node.as_deref(), row.lost, row.mountpoint.as_str(), row.services.len()))
            .collect();
        assert_eq!(shown, [(Some("node-c"), true, "/srv/db", 1), (None, false, "/nfs", 0)]);
        assert_eq!(find(&views, &written.name()).unwrap().status["Node"], "node-c");
    }
}
