//! Removes volumes and copies of volumes, and gives up volumes whose node is lost.

use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use bollard::models::VolumePruneResponse;
use shoal_cluster::intent::model::service::anonymous::owner;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{Command, NodeId, Views};
use shoal_engine::events::Kind;
use shoal_engine::tasks::VolumeRequest;
use shoal_engine::volumes::anonymous::SLOT_VOLUME_LABEL;
use shoal_engine::volumes::copies::COPY_OF_LABEL;
use shoal_engine::volumes::inventory::{InventoryRequest, disk_usage};
use shoal_engine::volumes::local::ANONYMOUS_LABEL;
use shoal_engine::volumes::{Volume, users};
use shoal_operations::volumes::inventories::{self, is_up};
use shoal_operations::volumes::transfer::{finish, open};
use shoal_operations::volumes::{VolumeAccess, anonymous};

use super::{DRIVER, blocking, emit, home, is_namesake, local, not_here, parse, plugin, used};
use crate::http::error::ApiError;
use crate::http::filters::Filters;
use crate::http::params::{Params, Segment};
use crate::lookup;

const PRUNE_FILTERS: &[&str] = &["label", "label!", "all"];
/// The time after which a prune stops measuring the space that it frees.
const MEASURE_MAX: Duration = Duration::from_secs(30);

/// `DELETE /volumes/{name}?force=1`: removes this node's volume. `force` gives up a volume whose node is not up.
pub(crate) async fn remove(
    State(node): State<VolumeAccess>,
    Segment(name): Segment,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let name = parse(&name)?;
    // A standalone container can have created a local volume with the name of a home.
    let is_home = node.cluster.views().homes.contains_key(&name) && !node.volumes.is_local(&name);
    match plugin::find(&node, &name) {
        Some(volume) => plugin::remove(&node, &name, &volume.driver, params.flag("force")).await?,
        None if is_home => home::remove(&node, name, params.flag("force")).await?,
        None => remove_one(&node, name, params.flag("force")).await?,
    }
    Ok(StatusCode::NO_CONTENT)
}

/// `DELETE /shoal/volumes/{name}?node=NODE&force=1`: removes the copy on one node, and never any other copy.
pub(crate) async fn remove_copy(
    State(node): State<VolumeAccess>,
    Segment(name): Segment,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let name = parse(&name)?;
    let views = node.cluster.views();
    if views.homes.contains_key(&name) {
        return Err(ApiError::Conflict(format!("{name} is a home, which has no copies: omit --node")));
    }
    let at = lookup::node(&views, node.cluster.about.id, params.text("node").unwrap_or_default())?.id;
    let holder = views.volumes.get(&name).copied();
    if holder == Some(at) {
        plugin::reject(&node, &name)?;
    }

    let is_needed = if anonymous::user(&views, &name).is_some() {
        let is_mounted_by_name = views.specs_in_use().any(|spec| spec.mounts_volume(&name));
        anonymous::is_used_on(&views, &name, at) || (is_mounted_by_name && holder == Some(at))
    } else {
        let is_spare = holder.is_some_and(|holder| holder != at) && users::global_service(&views, &name).is_none();
        !is_spare && !users::services(&views, &name).is_empty()
    };
    let has_task = users::live_tasks(&views, &name).iter().any(|task| task.node == at);
    if has_task || is_needed {
        return Err(in_use(&views, &name));
    }

    let request = InventoryRequest { names: [name.clone()].into(), ..Default::default() };
    let inventory = inventories::of(&node, at, request).await;
    let at_name = lookup::node_name(&views, &at);
    let inventory = inventory.map_err(|why| ApiError::Conflict(format!("cannot reach node {at_name}: {why}")))?;
    if holder != Some(at) && !inventory.volumes.contains_key(&name) {
        return Err(ApiError::NotFound(format!("node {at_name} has no copy of volume {name}")));
    }

    let is_local = inventory.volumes.get(&name).is_some_and(|copy| copy.is_local);
    if let Some(holder) = holder.filter(|holder| *holder != at && !is_local && !params.flag("force")) {
        check_holder_has_data(&node, &name, holder, &at_name).await?;
    }

    finish(open(&node.cluster, at, VolumeRequest::Remove(name.clone())).await?).await?;
    if holder == Some(at) {
        node.cluster.apply(Command::ReleaseVolume(name)).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn remove_one(node: &VolumeAccess, name: VolumeName, force: bool) -> Result<(), ApiError> {
    let views = node.cluster.views();
    let is_namesake = is_namesake(node, &name);
    if is_namesake && force && views.volumes.get(&name).is_some_and(|holder| !is_up(&views, holder)) {
        return Err(ApiError::Conflict(format!(
            "{name} names both a local volume and a volume whose node is not up: omit --force to remove the local \
             volume, or give up the other volume on another manager"
        )));
    }

    let holder = views.volumes.get(&name).copied().filter(|_| !is_namesake);
    let other = holder.filter(|holder| *holder != node.cluster.about.id);
    if force && other.is_some_and(|other| !is_up(&views, &other)) {
        return give_up(node, name).await;
    }

    node.volumes.references.check_unused(&name)?;
    let is_of_slot = anonymous::is_used_on(&views, &name, holder.unwrap_or(node.cluster.about.id));
    if is_of_slot || used(node).await?.contains(&name) {
        return Err(in_use(&views, &name));
    }

    let here = blocking(node, {
        let name = name.clone();
        move |node| Ok(node.volumes.find(&name).is_some())
    });
    let here = here.await?;

    let is_share = !is_namesake && views.shares.contains_key(&name);
    if is_share {
        node.cluster.apply(Command::WriteShare { name: name.clone(), options: None }).await?;
    }

    match other {
        Some(_) if !here => return Err(not_here(&views, &node.cluster, &name)),
        Some(other) => check_holder_has_data(node, &name, other, node.cluster.about.name.as_str()).await?,
        None if holder.is_none() && !here && !force && !is_share => {
            return Err(ApiError::not_found("volume", name.as_str()));
        }
        None => {}
    }

    if here {
        blocking(node, {
            let name = name.clone();
            move |node| node.volumes.remove(&name)
        })
        .await?;
    }

    // Removing another copy does not release the volume from the node that holds it.
    if holder == Some(node.cluster.about.id) {
        node.cluster.apply(Command::ReleaseVolume(name)).await?;
    } else if here || is_share {
        emit(node, "destroy", &name, DRIVER);
    }
    Ok(())
}

/// Releases a volume whose node is not up. No data is deleted: each node renames its outdated copy.
async fn give_up(node: &VolumeAccess, name: VolumeName) -> Result<(), ApiError> {
    node.cluster.apply(Command::ReleaseVolume(name.clone())).await?;

    // This node would soon rename its copy anyway, but the client may create the volume again immediately.
    let views = node.cluster.views();
    let is_used = users::global_service(&views, &name).is_some() || node.volumes.references.count(&name) > 0;
    if views.volumes.contains_key(&name) || is_used {
        return Ok(());
    }
    blocking(node, move |node| node.volumes.set_aside(&name, &views)).await
}

/// Returns an error if the copy on the node `at` may be the only copy that is left.
async fn check_holder_has_data(
    node: &VolumeAccess,
    name: &VolumeName,
    holder: NodeId,
    at: &str,
) -> Result<(), ApiError> {
    let views = node.cluster.views();
    if is_up(&views, &holder) && node.cluster.check_manager().is_err() {
        return Ok(());
    }

    // A node that has just failed still counts as up.
    let request = InventoryRequest { names: [name.clone()].into(), ..Default::default() };
    let why = match inventories::of(node, holder, request).await {
        Ok(inventory) if inventory.volumes.contains_key(name) => return Ok(()),
        Ok(_) => "it has no data for the volume".to_owned(),
        Err(why) => why.to_string(),
    };
    Err(ApiError::Conflict(format!(
        "the copy of volume {name} on {at} may be the last one, because the volume lives on node {} and {why}: to \
         delete the copy anyway, run `shoal volume rm --force --node {at} {name}`",
        lookup::node_name(&views, &holder)
    )))
}

fn in_use(views: &Views, name: &VolumeName) -> ApiError {
    let lost = views.volumes.get(name).filter(|holder| !is_up(views, holder));
    let advice = lost.map(|holder| {
        let holder = lookup::node_name(views, holder);
        format!(". If node {holder} is permanently lost, `shoal volume rm --force {name}` gives up its data")
    });
    ApiError::Conflict(format!(
        "remove {name}: volume is in use by a service or a running task{}",
        advice.unwrap_or_default()
    ))
}

/// `POST /volumes/prune`: removes this node's unused anonymous volumes, and named volumes if the `all` filter is set.
pub(crate) async fn prune(
    State(node): State<VolumeAccess>,
    params: Params,
) -> Result<Json<VolumePruneResponse>, ApiError> {
    let filters = Filters::read(&params, PRUNE_FILTERS)?;
    let all = filters.flag("all")?.unwrap_or_default();
    let used = used(&node).await?;

    let mut deleted = Vec::new();
    let mut reclaimed_bytes = 0_u64;
    let deadline = Instant::now() + MEASURE_MAX;
    for volume in local(&node).await? {
        let is_chosen = all || is_anonymous(&volume);
        let is_spare = is_chosen
            && !used.contains(&volume.name)
            && may_prune(&node.cluster.views(), node.cluster.about.id, &volume);
        if is_spare && filters.prunes(&volume.about.labels.clone().into_iter().collect()) {
            let data = volume.data.clone();
            let bytes = blocking(&node, move |_| Ok(disk_usage(&data, deadline))).await?;
            match remove_one(&node, volume.name.clone(), false).await {
                // Another client has started to use the volume, or has removed it.
                Err(ApiError::Conflict(_) | ApiError::NotFound(_)) => continue,
                removed => removed?,
            }

            reclaimed_bytes += bytes.unwrap_or_default();
            deleted.push(volume.name.to_string());
        }
    }

    node.events.local(Kind::Volume, "prune", "", [("reclaimed".to_owned(), reclaimed_bytes.to_string())].into());
    Ok(Json(VolumePruneResponse { volumes_deleted: Some(deleted), space_reclaimed: reclaimed_bytes.try_into().ok() }))
}

fn is_anonymous(volume: &Volume) -> bool {
    // An old copy keeps the labels of a slot's volume, and lacks its own label if the disk was full.
    let labels = &volume.about.labels;
    labels.contains_key(ANONYMOUS_LABEL) || (labels.contains_key(SLOT_VOLUME_LABEL) && owner(&volume.name).is_some())
}

/// Returns `false` for volumes with mount options, for the volumes of slots that were scaled down, and for old copies.
/// An old copy may be the last copy of a lost volume, so only an explicit `volume rm` removes it.
fn may_prune(views: &Views, own: NodeId, volume: &Volume) -> bool {
    // Lost labels may have protected the volume. An owner that does not use the volume is a container whose record is
    // damaged or missing.
    if volume.about.is_damaged || volume.about.owner.is_some() {
        return false;
    }

    // A node that has yet to learn the services would take each of their anonymous volumes for a leftover.
    let name = &volume.name;
    let may_lack_service = !views.settled && owner(name).is_some();
    if may_lack_service || anonymous::kept_for(views, name, own).is_some() {
        return false;
    }

    let has_options = volume.about.options.is_some() || views.shares.contains_key(name);
    let is_copy = match views.volumes.get(name) {
        Some(holder) => *holder != own && !volume.about.is_local,
        None => volume.about.labels.contains_key(COPY_OF_LABEL),
    };
    !is_copy && !has_options && !views.specs_in_use().any(|spec| spec.may_mount_volume(name))
}

#[cfg(test)]
mod tests {
    use shoal_cluster::ServiceId;
    use shoal_cluster::intent::model::service::anonymous::volume_name;
    use shoal_engine::volumes::About;

    use super::*;

    #[test]
    fn prune_removes_an_anonymous_volume_only_once_its_service_is_known_to_be_gone() {
        let mut views = shoal_engine::testing::views();
        let own = views.tasks[0].node;
        let name = volume_name(&views.services[0].spec.name, &views.services[0].id, 1, "/data");
        views.volumes.insert(name.clone(), own);
        let volume = Volume { name, data: "/data".into(), about: About::default() };

        views.services[0].spec.replicas = 0;
        assert!(!may_prune(&views, own, &volume));
        views.services[0].id = ServiceId([99; 16]);
        assert!(may_prune(&views, own, &volume));
        views.settled = false;
        assert!(!may_prune(&views, own, &volume));
    }

    #[test]
    fn plain_prune_chooses_the_volume_of_a_slot_but_not_its_old_copy() {
        for (name, is_chosen) in [("db.1.k3v9x0qa.data", true), ("db_1_k3v9x0qa_data.old", false)] {
            let about = About::new([(SLOT_VOLUME_LABEL.to_owned(), String::new())].into());
            let volume = Volume { name: VolumeName::new(name).unwrap(), data: "/data".into(), about };
            assert_eq!(is_anonymous(&volume), is_chosen, "{name}");
        }
    }

    #[test]
    fn prune_keeps_a_volume_whose_records_cannot_be_read() {
        let views = shoal_engine::testing::views();
        for (about, is_pruned) in [
            (About::default(), true),
            (About { is_damaged: true, ..About::default() }, false),
            (About { owner: Some("a".repeat(64)), ..About::default() }, false),
        ] {
            let volume = Volume { name: VolumeName::new("spare").unwrap(), data: "/spare".into(), about };
            assert_eq!(may_prune(&views, views.tasks[0].node, &volume), is_pruned, "{volume:?}");
        }
    }
}
