//! Gives each volume the schedule of the cluster, unless it has its own schedule in that target or is excluded.
//!
//! Each backup of the cluster's state first adds the missing schedules, and fails if it cannot. A new volume changes
//! the state, which starts such a backup.

use anyhow::Context;
use shoal_cluster::intent::model::backups::{BackupSchedule, BackupSpec, FORMAT_WITH_COVERAGE, VolumeCoverage};
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::knowledge::Step;
use shoal_cluster::{Command, Views};
use shoal_engine::volumes::users;

use super::groups::Groups;
use super::target::Target;
use super::turn::Turn;
use super::{BackupAccess, slots};
use crate::cluster::ClusterAccess;

/// The reason why no schedule can save the data under a name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unsupported {
    #[error("volume {0} is a share or belongs to a plugin: use the snapshots of its storage system")]
    External(VolumeName),
    #[error("each node has its own volume {0} for global service {1}: use `shoal node backup`")]
    PerNode(VolumeName, String),
    #[error("{0} is not the home of one local directory that a service writes to: use a tool such as restic")]
    Home(VolumeName),
}

/// Rejects the volumes and the homes whose data is not one directory on one node.
pub(super) fn check_supported(views: &Views, name: &VolumeName) -> Result<(), Unsupported> {
    if let Some((_, home)) = views.homes.get(name) {
        return if home.is_one_directory() { Ok(()) } else { Err(Unsupported::Home(name.clone())) };
    }
    if users::is_share(views, name) || views.plugin_volumes.contains_key(name) {
        return Err(Unsupported::External(name.clone()));
    }
    match users::global_service(views, name) {
        Some(service) if !views.volumes.contains_key(name) => {
            Err(Unsupported::PerNode(name.clone(), service.spec.name.to_string()))
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns `true` if the cluster has a volume whose data a schedule can save.
pub(super) fn is_eligible(views: &Views, name: &VolumeName) -> bool {
    views.volumes.contains_key(name) && check_supported(views, name).is_ok()
}

/// Returns the schedules of the cluster. In the format of the previous release, they cover no volume.
pub(super) fn schedules_of_cluster(views: &Views) -> impl Iterator<Item = &BackupSchedule> {
    let is_active = views.upgrade.in_force >= FORMAT_WITH_COVERAGE;
    views.backups.schedules.iter().filter(move |schedule| is_active && schedule.spec.volume.is_none())
}

/// Returns `true` if a volume with this name gets a schedule from the cluster.
pub(super) fn covers(views: &Views, name: &VolumeName) -> bool {
    schedules_of_cluster(views).any(|schedule| !schedule.spec.coverage.excluded.contains(name))
}

fn follower(cluster: &BackupSpec, name: &VolumeName) -> BackupSpec {
    let coverage = VolumeCoverage { follows_cluster: true, ..VolumeCoverage::default() };
    BackupSpec { volume: Some(name.clone()), coverage, ..cluster.clone() }
}

/// Returns the schedules that are missing in a target.
fn missing(views: &Views, target: &ObjectName) -> Vec<BackupSpec> {
    let Some(cluster) = schedules_of_cluster(views).find(|schedule| schedule.spec.target == *target) else {
        return Vec::new();
    };
    let spec_of = |name: &VolumeName| Some(&views.backups.schedules.get(&follower(&cluster.spec, name).name())?.spec);

    let groups = Groups::of(views);
    let mut specs = Vec::new();
    // A volume has no directory until a task has mounted it.
    for name in views.created_volumes.iter().filter(|name| spec_of(name).is_none()) {
        if cluster.spec.coverage.excluded.contains(name) || !is_eligible(views, name) {
            continue;
        }

        // The volumes of one task are captured together only if they have the same times.
        let own = groups.companions(name).iter().filter_map(spec_of).find(|spec| !spec.coverage.follows_cluster);
        specs.push(match own {
            Some(companion) => BackupSpec { volume: Some(name.clone()), ..companion.clone() },
            None => follower(&cluster.spec, name),
        });
    }
    specs
}

/// Returns the schedules that follow the cluster in a target, each with its new spec or `None` if it has to end.
fn outdated<'a>(views: &'a Views, target: &ObjectName) -> Vec<(&'a BackupSchedule, Option<BackupSpec>)> {
    let Some(cluster) = schedules_of_cluster(views).find(|schedule| schedule.spec.target == *target) else {
        return Vec::new();
    };
    let knows_volumes = views.knowledge.doubt(Step::Deletion).is_none();

    let mut changes = Vec::new();
    for schedule in views.backups.schedules.iter() {
        let BackupSpec { volume: Some(name), coverage, .. } = &schedule.spec else { continue };
        if schedule.spec.target != *target || !coverage.follows_cluster {
            continue;
        }

        let wanted = follower(&cluster.spec, name);
        if cluster.spec.coverage.excluded.contains(name) || (knows_volumes && !is_eligible(views, name)) {
            changes.push((schedule, None));
        } else if schedule.spec != wanted {
            changes.push((schedule, Some(wanted)));
        }
    }
    changes
}

/// Applies the settings of the cluster's schedule to the schedules that follow it. This needs no storage.
pub(super) async fn update(cluster: &ClusterAccess, target: &ObjectName) -> anyhow::Result<()> {
    let views = cluster.views();
    for (schedule, spec) in outdated(&views, target) {
        let command = match spec {
            Some(spec) => {
                let credentials = views.encrypted.open(&schedule.id, &cluster.about.id, &*cluster.about.vault);
                let credentials = credentials.context("this manager has no key for the schedule yet: try again")?;
                BackupCommand::WriteSchedule { spec, credentials }
            }
            None => BackupCommand::RemoveSchedule(schedule.id),
        };
        cluster.apply(Command::Backup(command)).await?;
    }
    Ok(())
}

/// Adds the missing schedules in a target. Describes what is left without a schedule.
pub(super) async fn extend(node: &BackupAccess, target: &ObjectName) -> Vec<String> {
    let cluster = node.cluster();
    // A new slot gets the settings of the other slots. If that fails, it gets the settings of the cluster.
    for result in [slots::extend(node).await, update(cluster, target).await] {
        if let Err(error) = result {
            tracing::warn!(error = format!("{error:#}"), "cannot update the schedules of volumes");
        }
    }

    if missing(&cluster.views(), target).is_empty() {
        return Vec::new();
    }
    add(cluster, target).await.unwrap_or_else(|error| vec![format!("the new volumes ({error:#})")])
}

async fn add(cluster: &ClusterAccess, name: &ObjectName) -> anyhow::Result<Vec<String>> {
    let turn = Turn::take(cluster).await?;
    let mut target = Target::select(cluster, &cluster.views(), Some(name.as_str()), None)?;

    // The repositories come first, so that the first backups of one task's volumes start together.
    let mut prepared = Vec::new();
    for spec in missing(&cluster.views(), name) {
        prepared.push((target.prepare(cluster, spec.volume.as_ref(), &turn).await, spec.volume));
    }

    // An operator may have excluded a volume or changed the settings meanwhile.
    let current = missing(&cluster.views(), name);
    let mut omissions = Vec::new();
    for (repository, volume) in prepared {
        let Some(spec) = current.iter().find(|spec| spec.volume == volume).cloned() else { continue };
        let added = async {
            tracing::info!(schedule = spec.name(), "scheduling the backups of a volume");
            let command = BackupCommand::WriteSchedule { spec, credentials: repository?.credentials };
            anyhow::Ok(cluster.apply(Command::Backup(command)).await?)
        };
        if let Err(error) = added.await {
            omissions.push(format!("volume {} ({error:#})", volume.as_ref().map_or("", VolumeName::as_str)));
        }
    }
    Ok(omissions)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_cluster::ObjectId;
    use shoal_cluster::intent::model::backups::Retention;
    use shoal_cluster::intent::model::service::container::Mount;
    use shoal_cluster::knowledge::Coverage;
    use shoal_engine::testing::cluster::{node, views};

    use super::*;

    fn volume(name: &str) -> VolumeName {
        VolumeName::new(name).unwrap()
    }

    fn of_cluster() -> BackupSpec {
        BackupSpec {
            target: ObjectName::new("a").unwrap(),
            volume: None,
            cron: "@daily".into(),
            timezone: None,
            keep: Retention::default(),
            pause_ms: None,
            verify_ms: None,
            coverage: VolumeCoverage { excluded: [volume("cache")].into(), ..VolumeCoverage::default() },
        }
    }

    fn with(volumes: &[&str], specs: impl IntoIterator<Item = BackupSpec>) -> Views {
        let mut views = views();
        views.upgrade.in_force = FORMAT_WITH_COVERAGE;
        views.volumes = volumes.iter().map(|name| (volume(name), node(1))).collect();
        views.created_volumes = Arc::new(views.volumes.keys().cloned().collect());
        let schedule = |spec| BackupSchedule { id: ObjectId([1; 16]), spec, since_ms: 0, requests: 1, known_slots: 0 };
        views.backups.schedules = specs.into_iter().chain([of_cluster()]).map(schedule).collect();
        views
    }

    #[test]
    fn new_volume_gets_the_times_of_its_task_or_of_the_cluster() {
        let hourly = |name| BackupSpec {
            volume: Some(volume(name)),
            cron: "@hourly".into(),
            coverage: VolumeCoverage::default(),
            ..of_cluster()
        };
        let mut views = with(&["cache", "data", "uploads", "wal"], [hourly("data")]);
        views.volumes.insert(volume("unmounted"), node(1));
        views.services[0].spec.task.container.mounts = ["data", "wal"].map(|name| Mount::volume(volume(name))).into();

        let target = of_cluster().target;
        assert_eq!(missing(&views, &target), [follower(&of_cluster(), &volume("uploads")), hourly("wal")]);
        views.upgrade.in_force -= 1;
        assert_eq!(missing(&views, &target), []);
    }

    #[test]
    fn schedule_ends_only_if_its_volume_is_known_to_be_gone() {
        let mut views = with(&[], [follower(&of_cluster(), &volume("data"))]);
        let target = of_cluster().target;
        assert!(matches!(outdated(&views, &target)[..], [(_, None)]));
        views.knowledge.state = Coverage::Partial;
        assert!(outdated(&views, &target).is_empty());
    }
}
