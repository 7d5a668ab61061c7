//! Adds and changes targets and schedules.

use anyhow::{Context, ensure};
use shoal_api::backups::{AddSchedule, AddTarget, Changed, Selection, subject};
use shoal_api::snapshot::PAUSE_MAX;
use shoal_api::status::Stored;
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::backups::{
    BackupMark, BackupSchedule, BackupSpec, FORMAT_WITH_COVERAGE, VolumeCoverage,
};
use shoal_cluster::intent::model::schedule::Schedule;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::{Command, NodeId, Views};
use shoal_engine::driver::commands::Applied;
use shoal_engine::volumes::IMPORTED;
use shoal_engine::volumes::inventory::{InventoryRequest, find_restic};

use super::destination::{OWN_MOUNT, copy_on};
use super::groups::Groups;
use super::restic::{INSTALL, Restic};
use super::stored::{QUOTED_PASSWORD, VERBATIM_VALUES};
use super::target::{Connection, Prepared, Target};
use super::turn::Turn;
use super::{BackupAccess, changes, coverage, lineage, slots, summary};
use crate::cluster::ClusterAccess;
use crate::describe::names::node_name;
use crate::volumes::{anonymous, inventories, transfer};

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
    let turn = Turn::take(cluster).await?;
    ensure!(
        force || cluster.views().backups.targets.get(name.as_str()).is_none(),
        "backup target {name} already exists: use --force to replace its location and credentials"
    );

    Restic::check_version().await?;
    let mut warnings = Vec::new();
    for variable in target.ignored_variables() {
        warnings.push(format!("the variable {variable:?} is ignored, because it could hide or redirect backups"));
    }
    let connection = target.connect(verbatim_env).await?;
    let is_empty = !matches!(connection, Connection::Opened);
    if is_empty {
        warnings.push(accept_empty(cluster, &mut target, connection, &turn).await?);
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
            let Prepared { credentials, is_new } = target.prepare(cluster, spec.volume.as_ref(), &turn).await?;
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
async fn accept_empty(
    cluster: &ClusterAccess,
    target: &mut Target,
    connection: Connection,
    turn: &Turn,
) -> anyhow::Result<String> {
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
        target.create(turn).await?;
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

    let AddSchedule { selection, cron, timezone, keep, pause_ms, verify_ms, exclude } = request;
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
    let target = Target::select(cluster, &views, selection.target.as_deref(), volume.as_ref())?;
    ensure!(volume.is_none() || exclude.is_empty(), "only the schedule of the cluster can exclude volumes");
    let mut coverage = VolumeCoverage::default();
    for name in &exclude {
        let name = VolumeName::new(name)?;
        ensure!(
            views.volumes.contains_key(&name),
            "the cluster has no volume {name}: check the name with `shoal volume ls`"
        );
        coverage.excluded.insert(name);
    }

    let mut warnings = check_installed(node, holder).await?;
    warnings.extend(shoal_api::cron::surprise(&cron, timezone.as_deref(), now_ms()));

    if target.has_quoted_password() {
        warnings.push(QUOTED_PASSWORD.to_owned());
    }
    if volume.is_none() && views.upgrade.in_force < FORMAT_WITH_COVERAGE {
        warnings.push("the schedule covers no volume until all nodes are upgraded: see `shoal upgrade`".to_owned());
    }

    // The next step creates the repository.
    if cluster.is_preview() {
        return Ok(Changed { schedules: Vec::new(), warnings, stored: Stored { warnings: None, stored_on: 0 } });
    }

    let mut spec = BackupSpec { target: target.name, volume, cron, timezone, keep, pause_ms, verify_ms, coverage };
    let name = spec.name();
    let turn = Turn::take(cluster).await?;
    let mut target = Target::select(cluster, &cluster.views(), Some(spec.target.as_str()), None)?;
    let Prepared { credentials, is_new } = target.prepare(cluster, spec.volume.as_ref(), &turn).await?;

    let views = cluster.views();
    let current = views.backups.schedules.get(&name);
    if let Some(BackupSchedule { spec: current, .. }) = current {
        spec.verify_ms = verify_ms.or(current.verify_ms);
        spec.coverage.excluded.extend(current.coverage.excluded.iter().cloned());
    }
    if let (Some(volume), Some(holder)) = (&spec.volume, holder) {
        warnings.extend(warn_about_volume(node, &spec, volume, holder).await);
    }

    let is_of_volume = spec.volume.is_some();
    let mut applied = cluster.apply(Command::Backup(BackupCommand::WriteSchedule { spec, credentials })).await?;
    if let Some(current) = current
        && (is_new || views.backup_status(current, now_ms()).last_success().is_none())
    {
        applied = cluster.apply(Command::Backup(BackupCommand::Run(current.id))).await?;
    }
    drop(turn);

    if !is_of_volume {
        for BackupSchedule { id, spec, .. } in views.backups.schedules.iter() {
            if spec.target == target.name
                && spec.volume.as_ref().is_some_and(|name| exclude.contains(&name.to_string()))
            {
                applied = cluster.apply(Command::Backup(BackupCommand::RemoveSchedule(*id))).await?;
            }
        }
        coverage::update(cluster, &target.name).await?;
    } else if current.is_none() {
        if changes::are_left_out(&views) {
            warnings.push(
                "a restore of the cluster can miss this volume until you run `shoal backup run --cluster`".into(),
            );
        }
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
                 schedules have the same target and times"
            ));
        }
    }
    warnings
}

/// Removes the selected schedules. The schedules that follow the cluster end with it, and a volume does not get its
/// schedule again.
pub async fn remove_schedules(cluster: &ClusterAccess, selection: &Selection) -> anyhow::Result<Changed> {
    let views = cluster.views();
    let volume = volume_of(selection)?;
    let is_in_target = |spec: &BackupSpec| selection.target.as_deref().is_none_or(|name| name == spec.target.as_str());

    // The exclusion comes first, so that no backup of the cluster adds the schedule in between.
    let mut commands = Vec::new();
    if let Some(name) = volume.as_ref().filter(|name| coverage::is_eligible(&views, name)) {
        let covering = coverage::schedules_of_cluster(&views).filter(|schedule| is_in_target(&schedule.spec));
        commands.extend(covering.map(|schedule| BackupCommand::Exclude(schedule.id, name.clone())));
    }
    for BackupSchedule { id, spec, .. } in views.backups.schedules.iter() {
        if selects(selection, spec) || (volume.is_none() && spec.coverage.follows_cluster && is_in_target(spec)) {
            commands.push(BackupCommand::RemoveSchedule(*id));
        }
    }
    apply_all(cluster, selection, commands).await
}

/// Lets the backups of a volume continue with the contents that an operator has just imported on the node `at`.
pub async fn accept_import(cluster: &ClusterAccess, name: &VolumeName, at: NodeId) -> anyhow::Result<()> {
    let views = cluster.views();
    if views.volumes.get(name) != Some(&at) || views.backups.targets.is_empty() {
        return Ok(());
    }

    let mark = BackupMark { branch: lineage::random_name(), ..BackupMark::default() };
    transfer::mark(cluster, at, name, [(IMPORTED.to_owned(), mark)].into()).await?;
    for schedule in summary::schedules_of(&views, name).filter(|schedule| changes::has_times(&schedule.spec)) {
        cluster.apply(Command::Backup(BackupCommand::Run(schedule.id))).await?;
    }
    Ok(())
}

/// Requests a backup from each selected schedule.
pub async fn request_runs(cluster: &ClusterAccess, selection: &Selection) -> anyhow::Result<Changed> {
    let views = cluster.views();
    let selected = views.backups.schedules.iter().filter(|schedule| selects(selection, &schedule.spec));
    let commands = selected.map(|schedule| BackupCommand::Run(schedule.id)).collect();
    apply_all(cluster, selection, commands).await
}

async fn apply_all(
    cluster: &ClusterAccess,
    selection: &Selection,
    commands: Vec<BackupCommand>,
) -> anyhow::Result<Changed> {
    let mut applied = None;
    for command in commands {
        applied = Some(cluster.apply(Command::Backup(command)).await?);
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

fn holder_of(views: &Views, name: &VolumeName) -> anyhow::Result<NodeId> {
    coverage::check_supported(views, name)?;
    if let Some((service, _)) = anonymous::user(views, name) {
        ensure!(
            views.volumes.contains_key(name),
            "anonymous volume {name} can be backed up only once a single replica has changed it: wait for that, or \
             mount a named volume at its path in service {}",
            service.spec.name
        );
    }
    views.claims().node_of(name).with_context(|| {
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
        if inventory.is_ok_and(|inventory| !inventory.has_restic) {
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
