//! Handles `GET /shoal/volumes`, which lists the volumes of all nodes.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::State;
use shoal_api::storage::{ClusterVolume, ClusterVolumes, VolumeCopy};
use shoal_api::volumes::ShownVolume;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{NodeId, Views};
use shoal_engine::volumes::inventory::{InventoryRequest, StoredCopy};
use shoal_operations::volumes::inventories::{self, Inventories, is_up};
use shoal_operations::volumes::{VolumeAccess, anonymous, homes};

use super::{DRIVER, FILTERS, home, parse};
use crate::http::error::ApiError;
use crate::http::filters::Filters;
use crate::http::params::Params;
use crate::lookup;

/// The time that each node spends on measuring its volumes.
const MEASURE_MS: u64 = 3_000;

/// `GET /shoal/volumes?filters=…&volume=NAME&unmeasured=1`. With `volume`, only that volume is listed, and it is not
/// measured.
pub(crate) async fn list(State(node): State<VolumeAccess>, params: Params) -> Result<Json<ClusterVolumes>, ApiError> {
    let filters = Filters::read(&params, FILTERS)?;
    let dangling = filters.flag("dangling")?;
    let only = params.text("volume").map(parse).transpose()?;

    let measure_ms = if only.is_some() || params.flag("unmeasured") { 0 } else { MEASURE_MS };
    let request = InventoryRequest { names: only.iter().cloned().collect(), measure_ms, ..Default::default() };
    let inventories = inventories::of_all(&node, &request).await;
    let Json(local) = super::list(State(node.clone()), Params::default()).await?;

    let views = node.cluster.views();
    let mut volumes = merge(&views, node.cluster.about.id, &inventories, &local.volumes);
    let names = volumes.iter().map(|volume| volume.name.clone()).collect();
    let named = filters.matching("name", names).await?;
    let is_dangling = |volume: &ClusterVolume| volume.services.is_empty() && volume.containers == 0;
    volumes.retain(|volume| {
        only.as_ref().is_none_or(|only| only.as_str() == volume.name)
            && named(&volume.name)
            && filters.any("driver", |driver| driver == volume.driver)
            && filters.labels("label", |key| volume.labels.get(key).map(String::as_str))
            && dangling.is_none_or(|dangling| dangling == is_dangling(volume))
    });

    let failed = inventories
        .into_iter()
        .filter_map(|(id, answer)| Some((lookup::node_name(&views, &id), answer.err()?.to_string())));
    Ok(Json(ClusterVolumes { volumes, unanswered: failed.collect() }))
}

/// Counts the standalone containers that refer to each volume, by the volume's name and node. A share has no node.
fn count_containers(views: &Views, inventories: &Inventories) -> BTreeMap<(String, Option<String>), usize> {
    let mut counts = BTreeMap::new();
    for (id, inventory) in inventories {
        for (name, copy) in inventory.iter().flat_map(|inventory| &inventory.volumes) {
            let node = (copy.is_local || !views.shares.contains_key(name)).then(|| lookup::node_name(views, id));
            let count: &mut usize = counts.entry((name.to_string(), node)).or_default();
            *count = count.saturating_add(copy.containers);
        }
    }
    counts
}

/// Combines the locations in intent with the directories that nodes have reported. `local` is this node's own list,
/// which also has the volumes that are not tied to a node.
fn merge(views: &Views, own: NodeId, inventories: &Inventories, local: &[ShownVolume]) -> Vec<ClusterVolume> {
    let mut copies: BTreeMap<&VolumeName, BTreeMap<NodeId, &StoredCopy>> =
        views.volumes.keys().map(|name| (name, BTreeMap::new())).collect();
    let mut namesakes = Vec::new();
    for (id, inventory) in inventories {
        for (name, copy) in inventory.iter().flat_map(|inventory| &inventory.volumes) {
            let is_elsewhere = views.volumes.get(name).is_some_and(|holder| holder != id);
            if copy.is_local && (is_elsewhere || views.shares.contains_key(name)) {
                namesakes.push((name, *id, copy));
            } else if !views.shares.contains_key(name) {
                copies.entry(name).or_default().insert(*id, copy);
            }
        }
    }

    let on_node = |name: &VolumeName, id: NodeId, copy: Option<&StoredCopy>| ClusterVolume {
        name: name.to_string(),
        driver: DRIVER.to_owned(),
        node: Some(lookup::node_name(views, &id)),
        here: id == own,
        lost: !is_up(views, &id),
        bytes: copy.and_then(|copy| copy.bytes),
        labels: copy.map_or_default(|copy| copy.labels.clone()),
        services: anonymous::kept_for(views, name, id).map(|user| user.spec.name.to_string()).into_iter().collect(),
        ..ClusterVolume::default()
    };
    let other_copy = |(id, copy): (NodeId, &StoredCopy)| VolumeCopy {
        node: lookup::node_name(views, &id),
        here: id == own,
        bytes: copy.bytes,
    };

    let mut volumes = Vec::new();
    for (name, mut found) in copies {
        if let Some(holder) = views.volumes.get(name) {
            let volume = on_node(name, *holder, found.remove(holder));
            let copies = found.into_iter().map(other_copy).collect();
            volumes.push(ClusterVolume { assigned: true, copies, ..volume });
        } else {
            volumes.extend(found.into_iter().map(|(id, copy)| on_node(name, id, Some(copy))));
        }
    }

    let listed: BTreeSet<String> = volumes.iter().map(|volume| volume.name.clone()).collect();
    let unlisted = local.iter().filter(|shown| !listed.contains(&shown.name));
    volumes.extend(unlisted.map(|shown| ClusterVolume {
        name: shown.name.clone(),
        labels: shown.labels.clone().into_iter().collect(),
        ..ClusterVolume::default()
    }));

    let local: BTreeMap<&str, &ShownVolume> = local.iter().map(|shown| (shown.name.as_str(), shown)).collect();
    let services = services_by_volume(views);
    for volume in &mut volumes {
        if let Some(services) = services.get(&volume.name) {
            volume.services = services.iter().cloned().collect();
        }
        let shown = local.get(volume.name.as_str());
        if let Some(shown) = shown.filter(|shown| volume.here || volume.node.is_none() || shown.driver != DRIVER) {
            volume.driver.clone_from(&shown.driver);
            volume.mountpoint.clone_from(&shown.mountpoint);
        }
    }

    // No service uses a local volume that only has the same name as a volume of the cluster.
    volumes.extend(namesakes.into_iter().map(|(name, id, copy)| on_node(name, id, Some(copy))));

    let containers = count_containers(views, inventories);
    for volume in &mut volumes {
        volume.containers = containers.get(&(volume.name.clone(), volume.node.clone())).copied().unwrap_or(0);
    }

    volumes.extend(home::list(views, own));
    volumes.sort_by(|one, other| (&one.name, &one.node).cmp(&(&other.name, &other.node)));
    volumes
}

/// Returns the names of the services that mount each named volume, each claimed anonymous volume and each home.
pub(crate) fn services_by_volume(views: &Views) -> BTreeMap<String, BTreeSet<String>> {
    let mut services: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for spec in views.specs_in_use() {
        for name in spec.volumes().iter().chain(spec.task.container.volume_options.keys()) {
            services.entry(name.to_string()).or_default().insert(spec.name.to_string());
        }
    }

    let of_anonymous = views.volumes.keys().filter_map(|name| Some((name, anonymous::user(views, name)?.0)));
    let of_homes = views.homes.keys().filter_map(|name| Some((name, homes::user(views, name)?)));
    for (name, service) in of_anonymous.chain(of_homes) {
        services.entry(name.to_string()).or_default().insert(service.spec.name.to_string());
    }
    services
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::anonymous::volume_name;
    use shoal_cluster::intent::model::service::container::Mount;
    use shoal_engine::testing::cluster::{node, views};
    use shoal_engine::volumes::inventory::Inventory;

    use super::*;

    #[test]
    fn lists_holders_copies_and_unassigned_volumes() {
        let [cache, data, lost] = ["cache", "data", "lost"].map(|name| VolumeName::new(name).unwrap());
        let mut views = views();
        views.services[0].spec.task.container.mounts = vec![Mount::volume(data.clone())];
        views.volumes = [(data.clone(), node(2)), (lost, node(3))].into();

        let inventory = |bytes| {
            let copy = StoredCopy { bytes: Some(bytes), ..StoredCopy::default() };
            Ok(Inventory {
                volumes: [(cache.clone(), copy.clone()), (data.clone(), copy)].into(),
                ..Default::default()
            })
        };
        let inventories =
            [(node(1), inventory(1)), (node(2), inventory(2)), (node(3), Err(inventories::InventoryError::Timeout))]
                .into();

        let volumes = merge(&views, node(1), &inventories, &[]);
        let rows: Vec<_> = volumes
            .iter()
            .map(|volume| (volume.name.as_str(), volume.node.as_deref().unwrap(), volume.bytes))
            .collect();
        let expected = [
            ("cache", "node-a", Some(1)),
            ("cache", "node-b", Some(2)),
            ("data", "node-b", Some(2)),
            ("lost", "node-c", None),
        ];
        assert_eq!(rows, expected);
        assert_eq!(volumes[2].services, ["db"]);
        assert_eq!(volumes[2].copies, [VolumeCopy { node: "node-a".to_owned(), here: true, bytes: Some(1) }]);
        assert!(volumes[3].lost && !volumes[2].lost);
    }

    #[test]
    fn unclaimed_anonymous_volume_has_its_service_only_on_the_node_of_its_slot() {
        let mut views = views();
        let web = views.services[1].clone();
        let name = volume_name(&web.spec.name, &web.id, 2, "/data");
        views.assignments = [((web.id, 2), node(2))].into_iter().collect();
        let inventory = Inventory { volumes: [(name, StoredCopy::default())].into(), ..Default::default() };
        let inventories = [1, 2].map(|number| (node(number), Ok(inventory.clone()))).into();

        let volumes = merge(&views, node(1), &inventories, &[]);
        let rows: Vec<_> = volumes.iter().map(|volume| (volume.node.as_deref(), volume.services.len())).collect();
        assert_eq!(rows, [(Some("node-a"), 0), (Some("node-b"), 1)]);
    }

    #[test]
    fn containers_count_only_for_the_volume_on_their_node() {
        let inventory = |containers| {
            let copy = StoredCopy { is_local: true, containers, ..StoredCopy::default() };
            Ok(Inventory { volumes: [(VolumeName::new("notes").unwrap(), copy)].into(), ..Default::default() })
        };
        let inventories = [(node(1), inventory(0)), (node(2), inventory(2))].into();

        let volumes = merge(&views(), node(1), &inventories, &[]);
        let counts: Vec<_> = volumes.iter().map(|volume| (volume.node.as_deref(), volume.containers)).collect();
        assert_eq!(counts, [(Some("node-a"), 0), (Some("node-b"), 2)]);
    }
}
