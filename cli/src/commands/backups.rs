//! `shoal backup` manages scheduled backups to restic repositories, and restores them.

mod list;
mod restore;
mod schedule;
mod target;
mod verify;
mod wait;

use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use shoal_api::backups::{BackupList, Choose, Selection, ShownSchedule, subject};
use shoal_client::Client;

use super::examples;
use super::format::FormatArgs;
use super::output::Output;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum BackupCommand {
    /// Manage the locations that store backups.
    #[command(subcommand)]
    Target(target::TargetCommand),
    /// Back up the cluster or single volumes regularly.
    ///
    /// With --cluster, the schedule also covers each volume that has no schedule of its own, including later volumes,
    /// and the cluster state is saved soon after each change. To back up a host directory, name its home as it appears
    /// in `shoal volume ls`.
    ///
    /// The node that has a volume runs its backups. A new schedule makes its first backup now. For an existing
    /// schedule, this command changes only the options that you give. A new schedule without --keep options keeps the
    /// last 3, 24 hourly, 7 daily, 4 weekly and 6 monthly backups.
    #[command(after_help = examples::BACKUP_SCHEDULE)]
    Schedule(schedule::ScheduleArgs),
    /// Remove schedules. Their backups stay in the repository.
    ///
    /// A volume that you name is also excluded from the schedule of the cluster. With --cluster, the volumes that have
    /// their own schedules keep them.
    Unschedule(Subjects),
    /// Run scheduled backups now.
    Run {
        /// Exit immediately instead of waiting for the backups.
        #[arg(short, long)]
        detach: bool,
        /// With --cluster, save only the cluster state. A volume that has no schedule yet still gets its first backup.
        #[arg(long, requires = "cluster")]
        state_only: bool,
        #[command(flatten)]
        subjects: Subjects,
    },
    /// List the schedules, with their last success, their last verification and their last error.
    #[command(visible_alias = "list")]
    Ls(FormatArgs),
    /// List the complete backups of a volume or of the cluster state.
    Snapshots {
        #[command(flatten)]
        format: FormatArgs,
        /// Only show IDs.
        #[arg(short, long)]
        quiet: bool,
        #[command(flatten)]
        source: Source,
    },
    /// Read the newest backups back from their storage, and check that they are complete.
    ///
    /// This downloads each backup once, and does not touch the volume.
    Verify(Subjects),
    /// Choose the branch of backups that a restore uses.
    ///
    /// Data that does not descend from the newest backup starts a branch, for example after a volume was started empty
    /// or its machine was restored. Use this command to keep that data, or restore a backup of another branch with
    /// --snapshot. No backup is removed.
    Choose {
        /// ID of a backup in the branch [default: the last backup of the schedule].
        #[arg(long, value_name = "ID")]
        snapshot: Option<String>,
        #[command(flatten)]
        source: Source,
    },
    /// Restore volumes, or the cluster state with its images and volumes.
    ///
    /// The newest backup in any target is restored. The tasks of a volume stop only after the download, and an
    /// interrupted download leaves the volume unchanged. Name all volumes of a task to restore them from one instant.
    /// With --cluster, this command creates the objects that are missing, and keeps all existing objects.
    #[command(after_help = examples::BACKUP_RESTORE)]
    Restore(restore::RestoreArgs),
}

#[derive(Debug, Args)]
pub struct Subjects {
    /// Name of the target, if there are several.
    #[arg(long, visible_alias = "to", value_name = "NAME")]
    target: Option<String>,
    /// Select the cluster: its services, networks, secrets, configs, settings, images and volumes.
    #[arg(long)]
    cluster: bool,
    /// Select the volumes that the services of this stack mount (repeatable).
    #[arg(long = "stack", value_name = "NAME")]
    stacks: Vec<String>,
    /// Names of the volumes.
    #[arg(value_name = "VOLUME", required_unless_present_any = ["cluster", "stacks"])]
    volumes: Vec<String>,
}

#[derive(Debug, Args)]
pub struct Source {
    /// Name of the target, if there are several.
    #[arg(long, visible_alias = "from", value_name = "NAME")]
    target: Option<String>,
    /// Select the cluster state instead of a volume.
    #[arg(long)]
    cluster: bool,
    /// Name of the volume.
    #[arg(required_unless_present = "cluster", conflicts_with = "cluster")]
    volume: Option<String>,
}

impl Subjects {
    /// Returns what the arguments name. The cluster comes last, so that its backup includes the other schedules.
    fn selections(&self, list: &BackupList) -> anyhow::Result<Vec<Selection>> {
        self.selections_with(Vec::new(), list)
    }

    /// Like [`Self::selections`], but the cluster includes every volume that exists and has a schedule.
    fn selections_with_volumes(&self, list: &BackupList) -> anyhow::Result<Vec<Selection>> {
        let scheduled = self.schedules(list).filter(|schedule| self.cluster && schedule.node.is_some());
        self.selections_with(scheduled.filter_map(|schedule| schedule.volume.clone()).collect(), list)
    }

    fn selections_with(&self, mut volumes: Vec<String>, list: &BackupList) -> anyhow::Result<Vec<Selection>> {
        volumes.extend(self.volumes.iter().cloned());
        for stack in &self.stacks {
            let mounted = list.stacks.get(stack).filter(|mounted| !mounted.is_empty());
            volumes.extend(mounted.cloned().with_context(|| {
                format!("stack {stack} has no volume that can have a schedule: check it with `shoal stack ps {stack}`")
            })?);
        }
        volumes.sort();
        volumes.dedup();

        let subjects = volumes.into_iter().map(Some).chain(self.cluster.then_some(None));
        Ok(subjects.map(|volume| Selection { volume, target: self.target.clone() }).collect())
    }

    /// Returns the schedules in the selected target.
    fn schedules<'a>(&'a self, list: &'a BackupList) -> impl Iterator<Item = &'a ShownSchedule> {
        list.schedules.iter().filter(|schedule| self.target.as_ref().is_none_or(|name| *name == schedule.target))
    }
}

impl Source {
    fn selection(self) -> Selection {
        Selection { volume: if self.cluster { None } else { self.volume }, target: self.target }
    }
}

pub(super) async fn run(command: BackupCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        BackupCommand::Target(command) => target::run(command, client, output).await,
        BackupCommand::Schedule(args) => schedule::run(&args, client, output).await,
        BackupCommand::Unschedule(subjects) => unschedule(&subjects, client, output).await,
        BackupCommand::Run { detach, state_only, subjects } => {
            run_now(&subjects, detach, state_only, client, output).await
        }
        BackupCommand::Ls(format) => list::schedules(&format, client, output).await,
        BackupCommand::Snapshots { format, quiet, source } => {
            list::snapshots(&source.selection(), &format, quiet, client, output).await
        }
        BackupCommand::Verify(subjects) => verify::run(&subjects, client, output).await,
        BackupCommand::Choose { snapshot, source } => choose(&source.selection(), snapshot, client, output).await,
        BackupCommand::Restore(args) => restore::run(args, client, output).await,
    }
}

async fn choose(
    selection: &Selection,
    snapshot: Option<String>,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let chosen = client.choose_backup(selection, &Choose { snapshot }).await?.snapshot.unwrap_or_default();
    output.line(&format!("The newest backup of {} is snapshot {chosen}", subject(selection.volume.as_deref())))?;
    Ok(ExitCode::SUCCESS)
}

async fn unschedule(subjects: &Subjects, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let before = client.backups().await?;
    for selection in subjects.selections(&before)? {
        output.stored(&client.unschedule_backups(&selection).await?.stored);
        output.line(&format!("Removed the schedule of {}", subject(selection.volume.as_deref())))?;
    }

    if subjects.cluster {
        for follower in subjects.schedules(&before).filter(|schedule| schedule.follows_cluster) {
            output.line(&format!("Removed the schedule of {}", subject(follower.volume.as_deref())))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn run_now(
    subjects: &Subjects,
    detach: bool,
    state_only: bool,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let before = client.backups().await?;
    let selections =
        if state_only { subjects.selections(&before)? } else { subjects.selections_with_volumes(&before)? };
    ensure!(
        !subjects.cluster || subjects.schedules(&before).any(|schedule| schedule.volume.is_none()),
        "the cluster has no such schedule: run `shoal backup ls`"
    );

    let mut requested = Vec::new();
    for selection in selections {
        requested.extend(wait::requested(client.run_backups(&selection).await?, output));
    }
    if detach { Ok(ExitCode::SUCCESS) } else { wait::for_runs(requested, &before, client, output).await }
}
