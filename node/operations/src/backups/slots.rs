//! Gives the volume of a new slot the schedules that the volumes of the service's other slots have.
//!
//! The schedules record the last slot that is not new, so a schedule that an operator has removed does not return.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use shoal_cluster::intent::model::backups::{BackupSchedule, BackupSpec};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::knowledge::Step;
use shoal_cluster::{Command, NodeId, ObjectId, Views};

use super::BackupAccess;
use super::target::Target;
use super::turn::Turn;
use crate::volumes::inventories::is_up;

const INTERVAL: Duration = Duration::from_secs(2);
/// The time between two attempts, and between the turns of two managers.
const TURN: Duration = Duration::from_mins(1);

/// The changes for the volumes of one template and one target.
#[derive(Debug, PartialEq, Eq)]
struct Extension {
    added: Vec<BackupSpec>,
    known_slots: u32,
    /// The schedules that have to record `known_slots`.
    outdated: Vec<ObjectId>,
}

/// Extends the schedules for as long as the daemon runs. The managers take turns, because one may lack restic.
pub(super) async fn run(node: &BackupAccess) {
    let own = node.cluster().about.id;
    let mut due_since: Option<Instant> = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let views = node.cluster().views();
        if !views.is_manager(&own) || extensions(&views).is_empty() {
            due_since = None;
            continue;
        }

        if due_since.get_or_insert_with(Instant::now).elapsed() >= TURN * earlier_managers(&views, own)
            && let Err(error) = extend(node).await
        {
            tracing::warn!(error = format!("{error:#}"), "cannot schedule the backups of a new slot");
            tokio::time::sleep(TURN).await;
        }
    }
}

fn earlier_managers(views: &Views, own: NodeId) -> u32 {
    let members = views.members.iter().map(|member| member.id);
    members.filter(|id| *id < own && views.is_manager(id) && is_up(views, id)).count() as u32
}

/// Applies all changes that are due.
pub(super) async fn extend(node: &BackupAccess) -> anyhow::Result<()> {
    let cluster = node.cluster();
    let views = cluster.views();
    for Extension { added, known_slots, outdated } in extensions(&views) {
        for spec in added {
            let turn = Turn::take(cluster).await?;
            let mut target = Target::select(cluster, &views, Some(spec.target.as_str()), None)?;
            let credentials = target.prepare(cluster, spec.volume.as_ref(), &turn).await?.credentials;
            // An operator may have added the schedule meanwhile, with other options.
            if cluster.views().backups.schedules.get(&spec.name()).is_some() {
                continue;
            }
            tracing::info!(schedule = spec.name(), "scheduling the backups of a new slot");
            cluster.apply(Command::Backup(BackupCommand::WriteSchedule { spec, credentials })).await?;
        }
        for id in outdated {
            cluster.apply(Command::Backup(BackupCommand::KnowSlots(id, known_slots))).await?;
        }
    }
    Ok(())
}

fn extensions(views: &Views) -> Vec<Extension> {
    if views.backups.schedules.is_empty() || views.knowledge.doubt(Step::Deletion).is_some() {
        return Vec::new();
    }

    // Two services can mount the same template.
    let mut families: BTreeMap<VolumeName, Vec<VolumeName>> = BTreeMap::new();
    for spec in views.services.iter().map(|service| &service.spec) {
        for (index, first) in spec.task.container.slot_volumes(1).enumerate() {
            let family = families.entry(first).or_default();
            let slots = family.len() as u32 + 1..=spec.replicas;
            family.extend(slots.filter_map(|slot| spec.task.container.slot_volumes(slot).nth(index)));
        }
    }

    let mut extensions = Vec::new();
    for family in families.values() {
        let mut by_target: BTreeMap<&str, Vec<&BackupSchedule>> = BTreeMap::new();
        for schedule in views.backups.schedules.iter() {
            if schedule.spec.volume.as_ref().is_some_and(|volume| family.contains(volume)) {
                by_target.entry(schedule.spec.target.as_str()).or_default().push(schedule);
            }
        }
        let exists = |name: &VolumeName| views.volumes.contains_key(name);
        extensions.extend(by_target.values().filter_map(|schedules| extension(family, schedules, exists)));
    }
    extensions
}

/// `family` has the volume of each slot, and `schedules` are those of one target.
fn extension(
    family: &[VolumeName],
    schedules: &[&BackupSchedule],
    exists: impl Fn(&VolumeName) -> bool,
) -> Option<Extension> {
    let schedule_of = |name: &VolumeName| schedules.iter().find(|one| one.spec.volume.as_ref() == Some(name));
    let model = family.iter().rev().find_map(schedule_of)?;

    let known = match schedules.iter().map(|schedule| schedule.known_slots).max()? {
        0 => family.iter().rposition(&exists)? + 1,
        recorded => recorded as usize,
    };
    let new = family.get(known..).unwrap_or_default();
    let added = new.iter().filter(|name| exists(name) && schedule_of(name).is_none());
    let added: Vec<_> = added.map(|name| BackupSpec { volume: Some(name.clone()), ..model.spec.clone() }).collect();

    // A slot whose volume does not exist yet stays new, and so do the slots after it.
    let known_slots = (known + new.iter().take_while(|name| exists(name)).count()) as u32;
    let outdated: Vec<_> = schedules.iter().filter(|one| one.known_slots < known_slots).map(|one| one.id).collect();
    (!added.is_empty() || !outdated.is_empty()).then_some(Extension { added, known_slots, outdated })
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::backups::Retention;
    use shoal_cluster::intent::model::object::ObjectName;

    use super::*;

    /// Slot 1 of four has a schedule. Returns the volumes that get one, and the slots that are known afterwards.
    fn extend(known_slots: u32, existing: &str) -> Option<(Vec<String>, u32)> {
        let family: Vec<VolumeName> = (1..=4).map(|slot| VolumeName::new(&format!("d{slot}")).unwrap()).collect();
        let spec = BackupSpec {
            target: ObjectName::new("a").unwrap(),
            volume: Some(family[0].clone()),
            cron: "@daily".into(),
            timezone: None,
            keep: Retention::default(),
            pause_ms: None,
            verify_ms: None,
            coverage: Default::default(),
        };
        let schedule = BackupSchedule { id: ObjectId([1; 16]), spec, since_ms: 0, requests: 1, known_slots };

        let extension = extension(&family, &[&schedule], |name| existing.contains(name.as_str()))?;
        let added = extension.added.iter().filter_map(|spec| spec.volume.as_ref()).map(VolumeName::to_string);
        Some((added.collect(), extension.known_slots))
    }

    #[test]
    fn only_new_slots_get_a_schedule() {
        assert_eq!(extend(0, "d1 d2"), Some((Vec::new(), 2)));
        assert_eq!(extend(2, "d1 d2"), None);
        assert_eq!(extend(2, "d1 d2 d3"), Some((vec!["d3".to_owned()], 3)));
        assert_eq!(extend(2, "d1 d2 d4"), Some((vec!["d4".to_owned()], 2)));
    }
}
