//! Adds and changes targets and schedules.

use anyhow::{Context, bail, ensure};
use shoal_api::backups::{AddSchedule, AddTarget, Changed, Selection, subject};
use shoal_api::snapshot::PAUSE_MAX;
use shoal_api::status::Stored;
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::backups::{BackupSchedule, BackupSpec};
use shoal_cluster::intent::model::schedule::Schedule;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::{Command, NodeId, ObjectId, Views};
use shoal_engine::driver::commands::Applied;
use shoal_engine::volumes::inventory::{InventoryRequest, find_restic};
use shoal_engine::volumes::users;

use super::destination::{OWN_MOUNT, copy_on};
use super::groups::Groups;
use super::restic::{INSTALL, Restic};
use super::stored::{QUOTED_PASSWORD, VERBATIM_VALUES};
use super::target::{Connection, Prepared, Target};
use super::{BackupAccess, slots, summary};
use crate::cluster::ClusterAccess;
use crate::describe::names::node_name;
use crate::volumes::{anonymous, homes, inventories};

const KEEP_PASSWORD: &str = "keep the password outside the cluster, or you cannot restore";
/// The shortest time between two verifications.
const VERIFY_MS_MIN: u64 = 1_000;

/// Checks the credentials and stores a target. The schedules of a replaced target get its new credentials.
pub async fn add_target(node: &BackupAccess, request: AddTarget) -> anyhow::Result<Changed> {
    let cluster = node.cluster();
    check_ready(cluster)?;

    let force = request.force;
    let verbatim_env = request.verbatim_env.clone();
    let given = Target::parse(request)?;
    let mut target = given.clone();
    let name = target.name.clone();
    ensure!(
        force || cluster.views().backups.targets.get(name.as_str()).is_none(),
        "backup target {name} already exists: use --force to replace its location and credentials"
    );

    Restic::check_version().await?;
    let mut warnings = Vec::new();
    let connection = target.connect(verbatim_env).await?;
    let is_empty = !matches!(connection, Connection::Opened);
    if is_empty {
        warnings.push(accept_empty(cluster, &mut target, connection).await?);
    }
    if target.has_quoted_password() {
        warnings.push(QUOTED_PASSWORD.to_owned());
    } else if !target.has_credentials_of(&given) {
        warnings.push(VERBATIM_VALUES.to_owned());
    }
    if target.is_path() {
        warnings.push("the repository is a path: mount the same remote storage there on every node".to_owned());
    }

    // Nothing is stored unless all repositories accept the credentials.
    let mut updates = Vec::new();
    let mut requested = Vec::new();
    let schedules: Vec<BackupSchedule> = cluster.views().backups.schedules.iter().cloned().collect();
    for BackupSchedule { id, spec, .. } in schedules {
        if spec.target == name {
            let Prepared { credentials, is_new } = target.prepare(cluster, spec.volume.as_ref()).await?;
            // New credentials need no backup, but new storage does.
            if is_new || is_empty {
                requested.push((id, spec.name()));
            }
            updates.push(BackupCommand::WriteSchedule { spec, credentials });
        }
    }

    let mut applied = cluster.apply(target.write()?).await?;
    for command in updates.into_iter().chain(requested.iter().map(|(id, _)| BackupCommand::Run(*id))) {
        applied = cluster.apply(Command::Backup(command)).await?;
    }
    Ok(changed(cluster, applied, warnings, |spec| requested.iter().any(|(_, name)| *name == spec.name())))
}

/// Handles a location without a repository, and returns a warning.
///
/// The location may be mistyped, so the first schedule creates the repository. It is created now only if a schedule
/// needs it, if the operator has prepared an empty directory for it, or if nothing else can show that the credentials
/// work and this is not the empty cluster of a recovery.
async fn accept_empty(cluster: &ClusterAccess, target: &mut Target, connection: Connection) -> anyhow::Result<String> {
    let views = cluster.views();
    let location = target.location();
    if views.backups.targets.get(target.name.as_str()).is_some_and(|known| known.location == location) {
        ensure!(
            !Target::select(cluster, &views, Some(target.name.as_str()), None)?.is_created(),
            "cannot find the backups in {location}: check the storage and the credentials, or start again with `shoal \
             backup target rm --force {}`",
            target.name
        );
    }

    let has_schedules = views.backups.schedules.iter().any(|schedule| schedule.spec.target == target.name);
    let is_in_use = !views.services.is_empty() || !views.volumes.is_empty();
    let is_doubtful = matches!(connection, Connection::Unknown(_));
    let is_prepared = target.is_path() && is_empty_directory(location.trim_start_matches("local:")).await;
    if has_schedules || is_prepared || (is_doubtful && is_in_use) {
        target.create().await?;
        return Ok(format!("created a new repository: {KEEP_PASSWORD}"));
    }

    let found = match connection {
        Connection::Unknown(error) => format!("{error:#}"),
        Connection::Opened | Connection::Empty => format!("{location} has no backups"),
    };
    Ok(format!("{found}. The first schedule creates a repository there: {KEEP_PASSWORD}"))
}

async fn is_empty_directory(path: &str) -> bool {
    let Ok(mut entries) = tokio::fs::read_dir(path).await else { return false };
    matches!(entries.next_entry().await, Ok(None))
}

/// Adds or replaces a schedule. It requests a backup only if the repository has none from this schedule.
pub async fn add_schedule(node: &BackupAccess, request: AddSchedule) -> anyhow::Result<Changed> {
    let cluster = node.cluster();
    check_ready(cluster)?;

    let AddSchedule { selection, cron, timezone, keep, pause_ms, verify_ms } = request;
    ensure!(
        verify_ms.is_none_or(|ms| ms == 0 || ms >= VERIFY_MS_MIN),
        "the time between verifications must be 0, or at least 1 s"
    );
    Schedule::parse(&cron, timezone.as_deref())?;
    ensure!(
        pause_ms.is_none_or(|ms| (1..=PAUSE_MAX.as_millis()).contains(&u128::from(ms))),
        "the pause timeout must be between 1 ms and {} s",
        PAUSE_MAX.as_secs()
    );

    let views = cluster.views();
    let volume = volume_of(&selection)?;
    let holder = volume.as_ref().map(|name| holder_of(&views, name)).transpose()?;
    let mut target = Target::select(cluster, &views, selection.target.as_deref(), volume.as_ref())?;
    let mut warnings = check_installed(node, holder).await?;
    warnings.extend(shoal_api::cron::surprise(&cron, timezone.as_deref(), now_ms()));

    if target.has_quoted_password() {
        warnings.push(QUOTED_PASSWORD.to_owned());
    }

    // The next step creates the repository.
    if cluster.is_preview() {
        return Ok(Changed { schedules: Vec::new(), warnings, stored: Stored { warnings: None, stored_on: 0 } });
    }

    let mut spec = BackupSpec { target: target.name.clone(), volume, cron, timezone, keep, pause_ms, verify_ms };
    let name = spec.name();
    slots::wait_for_turn(node, &name).await;
    let Prepared { credentials, is_new } = target.prepare(cluster, spec.volume.as_ref()).await?;

    let views = cluster.views();
    let current = views.backups.schedules.get(&name);
    spec.verify_ms = verify_ms.or(current.and_then(|current| current.spec.verify_ms));
    if let (Some(volume), Some(holder)) = (&spec.volume, holder) {
        warnings.extend(warn_about_volume(node, &spec, volume, holder).await);
    }

    let adds_volume = spec.volume.is_some() && current.is_none();
    let mut applied = cluster.apply(Command::Backup(BackupCommand::WriteSchedule { spec, credentials })).await?;
    if let Some(current) = current
        && (is_new || views.backup_status(current, now_ms()).last_success().is_none())
    {
        applied = cluster.apply(Command::Backup(BackupCommand::Run(current.id))).await?;
    }
    if adds_volume {
        warnings.extend(request_state_backups(cluster).await);
        // A slot that is added right after this command must count as new.
        if let Err(error) = slots::extend(node).await {
            warnings.push(format!("cannot schedule the backups of a new slot: {error:#}"));
        }
    }
    Ok(changed(cluster, applied, warnings, |spec| spec.name() == name))
}

/// Says what would keep the backups of a volume from being restored.
async fn warn_about_volume(node: &BackupAccess, spec: &BackupSpec, name: &VolumeName, holder: NodeId) -> Vec<String> {
    let mut warnings = Vec::new();
    if copy_on(node, name, holder).await.is_ok_and(|copy| copy.has_own_mount) {
        warnings.push(format!("volume {name} {OWN_MOUNT}"));
    }

    let views = node.cluster().views();
    let mut groups = Groups::of(&views);
    groups.schedules.retain(|other| other.name() != spec.name());
    groups.schedules.push(spec);
    for other in &groups.companions(name) - &groups.partners(name) {
        if groups.schedules_of(&other).next().is_some() {
            warnings.push(format!(
                "one task mounts the volumes {name} and {other}: their backups show the same instant only while their \
                 schedules have the same target, times and --pause"
            ));
        }
    }
    warnings
}

/// Requests backups of the cluster's state, because a restore finds only the volumes that it lists. Returns a warning
/// if a schedule was not started. A schedule without times runs only when the operator asks for it.
pub(super) async fn request_state_backups(cluster: &ClusterAccess) -> Option<String> {
    let schedules: Vec<BackupSchedule> = cluster.views().backups.schedules.iter().cloned().collect();
    let mut is_outdated = false;
    for BackupSchedule { id, spec, .. } in schedules {
        if spec.volume.is_none() {
            let ticks = Schedule::parse(&spec.cron, spec.timezone.as_deref());
            let has_times = ticks.is_ok_and(|ticks| ticks.next_after(now_ms()).is_some());
            is_outdated |= !has_times || cluster.apply(Command::Backup(BackupCommand::Run(id))).await.is_err();
        }
    }
    is_outdated
        .then(|| "a restore of the cluster can miss this volume until you run `shoal backup run --cluster`".into())
}

/// Applies a command to each selected schedule.
pub async fn apply_to_schedules(
    cluster: &ClusterAccess,
    selection: &Selection,
    command: fn(ObjectId) -> BackupCommand,
) -> anyhow::Result<Changed> {
    let views = cluster.views();
    let selected = views.backups.schedules.iter().filter(|schedule| selects(selection, &schedule.spec));
    let ids: Vec<ObjectId> = selected.map(|schedule| schedule.id).collect();

    let mut applied = None;
    for id in ids {
        applied = Some(cluster.apply(Command::Backup(command(id))).await?);
    }
    let subject = subject(selection.volume.as_deref());
    let applied = applied.with_context(|| format!("{subject} has no such schedule: run `shoal backup ls`"))?;
    Ok(changed(cluster, applied, Vec::new(), |spec| selects(selection, spec)))
}

/// Checks everything that a command needs before it touches a repository.
pub(super) fn check_ready(cluster: &ClusterAccess) -> anyhow::Result<()> {
    cluster.check_manager()?;
    ensure!(find_restic().is_some(), "restic is not installed on node {}: {INSTALL}", cluster.about.name);
    Ok(())
}

pub(super) fn volume_of(selection: &Selection) -> anyhow::Result<Option<VolumeName>> {
    Ok(selection.volume.as_deref().map(VolumeName::new).transpose()?)
}

/// Rejects the volumes whose data is not one directory on one node.
pub(super) fn check_supported(views: &Views, name: &VolumeName) -> anyhow::Result<()> {
    homes::reject(views, name)?;
    ensure!(
        !users::is_share(views, name) && !views.plugin_volumes.contains_key(name),
        "volume {name} is a share or belongs to a plugin: use the snapshots of its storage system"
    );
    if let Some(service) = users::global_service(views, name)
        && !views.volumes.contains_key(name)
    {
        bail!("each node has its own volume {name} for global service {}: use `shoal node backup`", service.spec.name);
    }
    Ok(())
}

fn holder_of(views: &Views, name: &VolumeName) -> anyhow::Result<NodeId> {
    check_supported(views, name)?;
    if let Some((service, _)) = anonymous::user(views, name) {
        ensure!(
            views.volumes.contains_key(name),
            "anonymous volume {name} can be backed up only once a single replica has changed it: wait for that, or \
             mount a named volume at its path in service {}",
            service.spec.name
        );
    }
    views.volumes.get(name).copied().with_context(|| {
        format!(
            "the cluster has no volume {name}: check the name with `shoal volume ls`, or add a local volume to the \
             cluster with `shoal volume place {name} NODE`"
        )
    })
}

/// Fails if the volume's node lacks restic, and warns about the other nodes that could have to run the backup.
async fn check_installed(node: &BackupAccess, holder: Option<NodeId>) -> anyhow::Result<Vec<String>> {
    let inventories = inventories::of_all(&node.volumes, &InventoryRequest::default()).await;
    let views = node.cluster().views();

    let mut lacking = Vec::new();
    for (id, inventory) in inventories {
        if inventory.is_ok_and(|inventory| !inventory.has_restic) && (holder.is_some() || views.is_manager(&id)) {
            let name = node_name(&views, &id);
            ensure!(holder != Some(id), "restic is not installed on node {name}, which has the volume: {INSTALL}");
            lacking.push(name);
        }
    }

    if lacking.is_empty() {
        return Ok(Vec::new());
    }
    Ok(vec![format!("restic is not installed on {}, where backups would fail: {INSTALL}", lacking.join(", "))])
}

pub(super) fn selects(selection: &Selection, spec: &BackupSpec) -> bool {
    selection.volume.as_deref() == spec.volume.as_ref().map(VolumeName::as_str)
        && selection.target.as_deref().is_none_or(|target| target == spec.target.as_str())
}

fn changed(
    cluster: &ClusterAccess,
    applied: Applied,
    warnings: Vec<String>,
    is_changed: impl Fn(&BackupSpec) -> bool,
) -> Changed {
    let views = cluster.views();
    let schedules = views.backups.schedules.iter().filter(|schedule| is_changed(&schedule.spec));
    let schedules = schedules.map(|schedule| summary::show(&views, schedule, now_ms())).collect();
    Changed { schedules, warnings, stored: applied.into() }
}
