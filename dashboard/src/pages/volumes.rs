//! The volumes and the backups. Locations come from the snapshot, and sizes and unassigned volumes from the nodes.

use std::collections::BTreeMap;

use askama::Template;
use shoal_api::backups::{BackupState, ShownSchedule};
use shoal_api::storage::ClusterVolume;
use shoal_api::volumes::HOME_DRIVER;

use super::{Content, Context};
use crate::address::matches;
use crate::format::{bytes, counted};
use crate::widgets::{Badge, Empty, Pager, Prose, Search, Time};

#[derive(Template)]
#[template(path = "volumes.html")]
struct Volumes<'a> {
    search: Search<'a>,
    rows: Vec<Row<'a>>,
    backups: Vec<BackupRow<'a>>,
    is_loading: bool,
    notes: Vec<String>,
    pager: Pager,
    empty: Empty,
}

struct Row<'a> {
    name: &'a str,
    driver: &'a str,
    host_path: Option<&'a str>,
    node: Option<&'a str>,
    badge: Badge,
    size: String,
    services: &'a [String],
    /// The number of standalone containers in words, unless it is 0 or unknown.
    containers: Option<String>,
    backed_up: Option<Time>,
}

struct BackupRow<'a> {
    schedule: &'a ShownSchedule,
    badge: Badge,
    succeeded: Option<Time>,
    verified: Option<Time>,
    size: String,
    error: Option<Prose>,
}

pub(super) fn render(context: &Context<'_>) -> Content {
    let snapshot = context.snapshot;
    let (measured, notes): (&[ClusterVolume], Vec<String>) = match &context.measurements.volumes {
        None => (&[], Vec::new()),
        Some(Err(error)) => (&[], vec![format!("Sizes are unknown: {error}")]),
        Some(Ok(found)) => {
            let notes = found.unanswered.iter().map(|(node, reason)| format!("Sizes on {node} are unknown: {reason}."));
            (&found.volumes, notes.collect())
        }
    };
    let readings: BTreeMap<&str, &ClusterVolume> =
        measured.iter().filter(|volume| volume.assigned).map(|volume| (volume.name.as_str(), volume)).collect();

    let assigned = snapshot.volumes.iter().map(|volume| {
        let node = volume.node.map(|node| &snapshot.nodes[node]);
        let reading = readings.get(volume.name.as_str());
        let containers = reading.map(|reading| reading.containers);
        Row {
            name: &volume.name,
            driver: if volume.host_path.is_some() { HOME_DRIVER } else { "local" },
            host_path: volume.host_path.as_deref(),
            node: node.map(|node| node.name.as_str()),
            badge: badge(!node.is_some_and(|node| node.state.is_up()), &volume.services, containers),
            size: reading.and_then(|reading| reading.bytes).map_or_default(bytes),
            services: &volume.services,
            containers: containers.and_then(describe_containers),
            backed_up: volume.backed_up_ms.map(Time::at),
        }
    });
    let others = measured.iter().filter(|volume| !volume.assigned).map(|volume| Row {
        name: &volume.name,
        driver: &volume.driver,
        host_path: (volume.driver == HOME_DRIVER).then_some(volume.mountpoint.as_str()),
        node: volume.node.as_deref(),
        badge: badge(volume.lost, &volume.services, Some(volume.containers)),
        size: volume.bytes.map_or_default(bytes),
        backed_up: None,
        services: &volume.services,
        containers: describe_containers(volume.containers),
    });

    let mut rows: Vec<Row<'_>> = assigned.chain(others).collect();
    let empty = if rows.is_empty() {
        Empty::new("No volumes yet", "A volume is created on a node when the first task that mounts it starts.")
    } else {
        Empty::no_matches()
    };
    rows.retain(|row| matches(context.term(), [row.name].into_iter().chain(row.node).chain(row.host_path)));
    rows.sort_by_key(|row| (row.name, row.node));
    let pager = Pager::cut(&mut rows, context.address);

    let backups = snapshot.backups.iter().filter(|schedule| {
        matches(context.term(), [schedule.volume.as_deref().unwrap_or("cluster state"), schedule.target.as_str()])
    });
    let backups = backups.map(backup_row).collect();

    let is_loading = context.measurements.volumes.is_none();
    Content::new(
        "Volumes",
        "Volumes",
        &Volumes { search: context.search("Search volumes"), rows, backups, is_loading, notes, pager, empty },
    )
}

/// Only the volume's node knows its standalone containers, so `containers` is `None` until the nodes have been asked.
fn badge(is_lost: bool, services: &[String], containers: Option<usize>) -> Badge {
    match (services, containers) {
        _ if is_lost => Badge::new("bad", "Node is down"),
        ([], None) => Badge::new("idle", "Unknown"),
        ([], Some(0)) => Badge::new("idle", "Unused"),
        _ => Badge::new("ok", "In use"),
    }
}

fn describe_containers(count: usize) -> Option<String> {
    (count > 0).then(|| counted(count, "container"))
}

fn backup_row(schedule: &ShownSchedule) -> BackupRow<'_> {
    let success = schedule.last_success.as_ref();
    BackupRow {
        schedule,
        badge: match schedule.state {
            BackupState::Ok if schedule.verify_error.is_some() => Badge::new("bad", "Not readable"),
            BackupState::Ok if schedule.branches > 1 => Badge::new("warn", "Diverged"),
            BackupState::Ok => Badge::new("ok", "Up to date"),
            BackupState::Running => Badge::new("idle", "Running"),
            BackupState::Pending => Badge::new("idle", "Pending"),
            BackupState::Overdue => Badge::new("warn", "Overdue"),
            BackupState::Failed => Badge::new("bad", "Failed"),
        },
        succeeded: success.map(|success| Time::at(success.started_ms)),
        size: success.map_or_default(|success| bytes(success.bytes)),
        verified: schedule.verified_ms.map(Time::at),
        error: schedule.trouble().map(Prose),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_is_unused_only_without_services_and_containers() {
        assert_eq!(badge(false, &[], Some(0)).text, "Unused");
        assert_eq!(badge(false, &[], Some(1)).text, "In use");
        assert_eq!(badge(false, &[], None).text, "Unknown");
        assert_eq!(badge(false, &["db".to_owned()], None).text, "In use");
    }
}
