//! Adds and changes targets and schedules.

use anyhow::{Context, bail, ensure};
use shoal_api::backups::{AddSchedule, AddTarget, Changed, Selection, subject};
use shoal_api::snapshot::PAUSE_MAX;
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::backups::{BackupSchedule, BackupSpec};
use shoal_cluster::intent::model::schedule::Schedule;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::rules::Rules;
use shoal_cluster::{Command, CommandError, NodeId, ObjectId, Views};
use shoal_engine::driver::commands::{Applied, ApplyError};
use shoal_engine::volumes::inventory::{InventoryRequest, find_restic};
use shoal_engine::volumes::users;

use super::restic::{INSTALL, Restic};
use super::target::Target;
use super::{BackupAccess, slots, summary};
use crate::cluster::ClusterAccess;
use crate::describe::names::node_name;
use crate::volumes::inventories;

const QUOTED_PASSWORD: &str = "the password of these backups starts and ends with a quote, which releases before 0.4.0 \
                               took from --env-file: shoal adds the quotes, but restic itself needs them too";
const VERBATIM_VALUES: &str = "these backups open only with the values of --env-file exactly as they are written, with \
                               any quotes, $ and #, which is how releases before 0.4.0 read the file";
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
    if target.connect(verbatim_env).await? {
        warnings.push("created a new repository: keep its password outside the cluster, or you cannot restore".into());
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
    let schedules: Vec<BackupSchedule> = cluster.views().backups.schedules.iter().cloned().collect();
    for BackupSchedule { spec, .. } in schedules {
        if spec.target == name {
            let credentials = target.prepare(spec.volume.as_ref()).await?;
            updates.push(Command::Backup(BackupCommand::WriteSchedule { spec, credentials }));
        }
    }

    let mut applied = cluster.apply(target.write()?).await?;
    for update in updates {
        applied = cluster.apply(update).await?;
    }
    Ok(changed(cluster, applied, warnings, |spec| spec.target == name))
}

/// Adds or replaces a schedule, and requests a backup.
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
    let target = Target::select(cluster, &views, selection.target.as_deref(), volume.as_ref())?;
    let mut warnings = check_installed(node, holder).await?;
    warnings.extend(shoal_api::cron::surprise(&cron, timezone.as_deref(), now_ms()));

    if target.has_quoted_password() {
        warnings.push(QUOTED_PASSWORD.to_owned());
    }

    let credentials = target.prepare(volume.as_ref()).await?;
    let mut spec = BackupSpec { target: target.name, volume, cron, timezone, keep, pause_ms, verify_ms };
    let name = spec.name();
    let current = views.backups.schedules.get(&name);
    spec.verify_ms = verify_ms.or(current.and_then(|current| current.spec.verify_ms));

    let adds_volume = spec.volume.is_some() && current.is_none();
    let applied = cluster.apply(Command::Backup(BackupCommand::WriteSchedule { spec, credentials })).await?;
    if adds_volume {
        warnings.extend(request_state_backups(cluster).await);
        // A slot that is added right after this command must count as new.
        if let Err(error) = slots::extend(node).await {
            warnings.push(format!("cannot schedule the backups of a new slot: {error:#}"));
        }
    }
    Ok(changed(cluster, applied, warnings, |spec| spec.name() == name))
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

    let views = cluster.views();
    if views.upgrade.rules() < Rules::V16 {
        let needs = 16;
        let behind: Vec<String> = views.upgrade.behind(needs).iter().map(|id| node_name(&views, id)).collect();
        let error = CommandError::FormatBehind { needs, in_force: views.upgrade.in_force, behind: behind.join(", ") };
        return Err(ApplyError::from(error).into());
    }

    ensure!(find_restic().is_some(), "restic is not installed on node {}: {INSTALL}", cluster.about.name);
    Ok(())
}

pub(super) fn volume_of(selection: &Selection) -> anyhow::Result<Option<VolumeName>> {
    Ok(selection.volume.as_deref().map(VolumeName::new).transpose()?)
}

/// Rejects the volumes whose data is not one directory on one node.
pub(super) fn check_supported(views: &Views, name: &VolumeName) -> anyhow::Result<()> {
    ensure!(
        !views.shares.contains_key(name) && !views.plugin_volumes.contains_key(name),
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
