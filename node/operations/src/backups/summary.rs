//! Describes the backup schedules, and how much of each volume its backups would save.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_api::backups::{BackupList, BackupState, ShownSchedule, ShownTarget};
use shoal_api::escape::short_line;
use shoal_api::units::duration;
use shoal_cluster::Views;
use shoal_cluster::clock::is_in_future;
use shoal_cluster::intent::model::backups::{BackupFailure, BackupSchedule};
use shoal_cluster::intent::model::deployment::STACK_LABEL;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::mounts::MountClass;
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::plan::backups::Status;

use super::groups::Groups;
use super::{ERROR_BYTES_MAX, coverage};
use crate::describe::names::node_name;
use crate::volumes::inventories::is_up;
use crate::volumes::{anonymous, homes};

const NO_CURRENT_MANAGER: &str = "no manager reaches a majority of the nodes or all other managers, so the cluster \
                                  state may be outdated (if the missing nodes are off, run `shoal failover now`)";

/// Explains why no node can run a backup at the moment.
fn obstacle(views: &Views, status: &Status<'_>) -> Option<String> {
    match (&status.schedule.spec.volume, status.runner()) {
        (_, Some(node)) if is_up(views, &node) => None,
        (_, Some(node)) => Some(format!("the volume is on node {}, which is not up", node_name(views, &node))),
        (Some(volume), None) => Some(format!("the cluster has no volume {volume}")),
        (None, None) => Some(NO_CURRENT_MANAGER.to_owned()),
    }
}

fn state(status: &Status<'_>) -> BackupState {
    if status.last().is_some_and(|last| last.failure.is_some()) {
        BackupState::Failed
    } else if status.is_overdue() {
        BackupState::Overdue
    } else if status.is_running() {
        BackupState::Running
    } else if status.last_success().is_some() {
        BackupState::Ok
    } else {
        BackupState::Pending
    }
}

pub fn show(views: &Views, schedule: &BackupSchedule, now_ms: u64) -> ShownSchedule {
    let status = views.backup_status(schedule, now_ms);
    let spec = &schedule.spec;
    let last = status.last();
    let findings = status.findings();

    ShownSchedule {
        id: schedule.id.to_string(),
        volume: spec.volume.as_ref().map(VolumeName::to_string),
        target: spec.target.to_string(),
        cron: spec.cron.clone(),
        timezone: spec.timezone.clone(),
        keep: spec.keep,
        pause_ms: spec.pause_ms,
        verify_ms: spec.verify_ms,
        follows_cluster: spec.coverage.follows_cluster,
        node: status.runner().map(|node| node_name(views, &node)),
        state: state(&status),
        last_success: status.last_success().cloned(),
        next_ms: status.next_ms(),
        error: last.and_then(|last| last.failure.as_ref()).map(error_text),
        cleanup_error: last.and_then(|last| last.cleanup_failure.as_ref()).map(error_text),
        obstacle: obstacle(views, &status),
        requests: schedule.requests,
        finished_requests: last.map_or(0, |last| last.requests),
        branches: findings.branches,
        verified_ms: findings.verified_ms,
        verify_error: findings.error.map(|error| short_line(&error, ERROR_BYTES_MAX)),
    }
}

pub fn list(views: &Views, now_ms: u64) -> BackupList {
    let targets = views.backups.targets.iter();
    let unscheduled = views.volumes.keys().filter(|name| schedules_of(views, name).next().is_none());
    BackupList {
        targets: targets
            .map(|one| ShownTarget { name: one.name.to_string(), repository: one.location.clone() })
            .collect(),
        schedules: views.backups.schedules.iter().map(|schedule| show(views, schedule, now_ms)).collect(),
        unscheduled: unscheduled.map(VolumeName::to_string).collect(),
        unscheduled_homes: unscheduled_homes(views),
        unsupported: unsupported(views),
        stacks: volumes_of_stacks(views),
    }
}

fn unscheduled_homes(views: &Views) -> Vec<String> {
    let (scheduled, others): (Vec<_>, Vec<_>) =
        views.homes.iter().partition(|(name, _)| schedules_of(views, name).next().is_some());

    let mut names = Vec::new();
    for (name, (node, home)) in others {
        let is_included = scheduled
            .iter()
            .any(|(_, (at, other))| at == node && std::path::Path::new(&home.path).starts_with(&other.path));
        if home.is_one_directory() && !is_included && homes::user(views, name).is_some() {
            names.push(name.to_string());
        }
    }
    names
}

/// Names the data that services write, and that no schedule can save.
fn unsupported(views: &Views) -> Vec<String> {
    let mut names = BTreeSet::new();
    for Service { spec, .. } in views.services.iter() {
        for (mount, class) in spec.task.container.classified() {
            match class {
                MountClass::Share(name) => names.insert(name.to_string()),
                MountClass::Volume(name) if mount.keeps_writes() && coverage::check_supported(views, name).is_err() => {
                    names.insert(name.to_string())
                }
                MountClass::HostPath(path) if !has_one_directory(views, spec, class) => names.insert(path.to_owned()),
                _ => false,
            };
        }
    }
    names.into_iter().collect()
}

fn has_one_directory(views: &Views, spec: &ServiceSpec, class: MountClass<'_>) -> bool {
    views.claims().home(spec, 1, class).is_some_and(|(_, _, home)| home.is_one_directory())
}

fn volumes_of_stacks(views: &Views) -> BTreeMap<String, Vec<String>> {
    let mut mounted: Vec<(VolumeName, &Service)> =
        anonymous::claimed(views).map(|(name, service)| (name.clone(), service)).collect();
    for service in views.services.iter() {
        let slots = 1..=service.spec.replicas.max(1);
        mounted.extend(
            slots.flat_map(|slot| service.spec.task.container.volumes_of_slot(slot)).map(|name| (name, service)),
        );
    }

    let mut stacks: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, service) in mounted {
        let Some(stack) = service.spec.labels.get(STACK_LABEL) else { continue };
        let names = stacks.entry(stack.clone()).or_default();
        if !names.contains(&name.to_string()) && coverage::is_eligible(views, &name) {
            names.push(name.to_string());
        }
    }
    stacks
}

/// Returns the start time of the last complete backup of a volume, and its schedule.
pub fn last_of_volume<'a>(views: &'a Views, volume: &VolumeName, now_ms: u64) -> Option<(u64, &'a BackupSchedule)> {
    // A schedule outlives its volume, so an older backup belongs to an earlier volume with this name.
    let created_ms = views.backed_up_volumes.get(volume).map_or(0, |identity| identity.since_ms);
    let created_ms = if is_in_future(created_ms, now_ms) { 0 } else { created_ms };
    schedules_of(views, volume)
        .filter_map(|schedule| Some((views.backup_status(schedule, now_ms).last_success()?.started_ms, schedule)))
        .filter(|(started_ms, _)| *started_ms >= created_ms)
        .max_by_key(|(started_ms, _)| *started_ms)
}

/// Returns the volumes of a slot whose node is not up, and its homes that have a schedule.
pub fn lost_volumes(views: &Views, service: &Service, slot: u32) -> Vec<VolumeName> {
    let task = &service.spec.task;
    let mut claims = views.claims().of_slot(service, task, slot);
    claims.retain(|(name, node)| {
        !is_up(views, node) && (views.volumes.contains_key(name) || schedules_of(views, name).next().is_some())
    });
    claims.into_iter().map(|(name, _)| name).collect()
}

/// Says how much of a volume's data would survive the loss of its node.
pub fn age_of_volume(views: &Views, volume: &VolumeName, now_ms: u64) -> String {
    match last_of_volume(views, volume, now_ms) {
        Some((started_ms, _)) => format!("the last backup of volume {volume} was {}", ago(started_ms, now_ms)),
        None if views.backups.targets.is_empty() => format!("volume {volume} has no backup"),
        None => format!("volume {volume} has no current backup (`shoal backup snapshots {volume}` lists any old ones)"),
    }
}

/// Returns the command that restores a lost volume, if the volume has a backup.
pub fn restore_command(views: &Views, volume: &VolumeName, now_ms: u64) -> Option<String> {
    last_of_volume(views, volume, now_ms)?;
    let lost = Groups::of(views).partners(volume);
    Some(format!("shoal backup restore --force {}", lost.iter().map(VolumeName::as_str).collect::<Vec<_>>().join(" ")))
}

pub fn ago(time_ms: u64, now_ms: u64) -> String {
    format!("{} ago", duration(Duration::from_millis(now_ms.saturating_sub(time_ms))).to_lowercase())
}

pub(crate) fn schedules_of<'a>(views: &'a Views, volume: &VolumeName) -> impl Iterator<Item = &'a BackupSchedule> {
    views.backups.schedules.iter().filter(move |schedule| schedule.spec.volume.as_ref() == Some(volume))
}

fn error_text(failure: &BackupFailure) -> String {
    short_line(&failure.error, ERROR_BYTES_MAX)
}
