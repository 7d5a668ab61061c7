//! `shoal backup restore` follows a restore, and waits for the services to start.

use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::Args;
use futures::TryStreamExt;
use shoal_api::backups::{Restore, RestoreEvent, Selection};
use shoal_api::progress::Write;
use shoal_client::Client;

use crate::commands::output::Output;
use crate::commands::service::{Goal, WaitArgs, Waiter};

const DISCONNECTED: &str = "lost the connection to the node before the restore had ended, so only some \
                            volumes may have been replaced: run the command again";

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// ID of the backup [default: the newest].
    #[arg(long, value_name = "ID")]
    snapshot: Option<String>,
    /// Node that receives the volume [default: its node if that is up, or else a node that suits its services].
    #[arg(long, conflicts_with = "cluster")]
    node: Option<String>,
    /// Restore the backup as another volume.
    #[arg(long, conflicts_with = "cluster")]
    name: Option<String>,
    /// Replace the volume's data, even though it may be newer than the backup.
    #[arg(short, long)]
    force: bool,
    /// With --cluster, also create the services whose volumes have no backup.
    #[arg(long, conflicts_with = "volume")]
    empty_volumes: bool,
    /// With --cluster, test a restore on spare machines: leave out backup schedules, alert receivers, shares, plugin
    /// volumes and ACME.
    #[arg(long, conflicts_with = "volume")]
    drill: bool,
    /// With --cluster, restore only this service and the objects that it needs (repeatable).
    #[arg(long = "service", value_name = "NAME", conflicts_with = "volume")]
    services: Vec<String>,
    /// With --cluster, restore only this stack and the objects that it needs (repeatable).
    #[arg(long = "stack", value_name = "NAME", conflicts_with = "volume")]
    stacks: Vec<String>,
    /// Check the restore and show its plan, but change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitArgs,
    /// Name of the target [default: the target with the newest backup].
    #[arg(long, visible_alias = "from", value_name = "NAME")]
    target: Option<String>,
    /// Select the cluster state instead of a volume.
    #[arg(long)]
    cluster: bool,
    /// Names of the volumes.
    #[arg(required_unless_present = "cluster", conflicts_with = "cluster")]
    volume: Vec<String>,
}

pub(super) async fn run(args: RestoreArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let RestoreArgs { snapshot, node, name, force, empty_volumes, drill, services, stacks, dry_run, wait, .. } = args;
    let request = Restore {
        selection: Selection { volume: (!args.cluster).then(|| args.volume.join(",")), target: args.target },
        snapshot,
        node,
        name,
        force,
        empty_volumes,
        drill,
        services,
        stacks,
        is_dry_run: dry_run,
    };

    let wait = WaitArgs { detach: wait.detach || dry_run, ..wait };
    let mut waiter = Waiter::before_writing(wait, &[], client).await?;
    let mut events = client.restore_backup(&request).await?;
    let services = loop {
        match events.try_next().await.ok().flatten().context(DISCONNECTED)? {
            RestoreEvent::Progress(_) if wait.quiet && !dry_run => {}
            RestoreEvent::Progress(text) => output.line(&text)?,
            RestoreEvent::Warning(text) => output.warning(text),
            RestoreEvent::Failed(error) => bail!(error),
            RestoreEvent::Done(services) => break services,
        }
    };

    for service in &services {
        waiter.follow(service, service, Write::default(), Goal::Change);
    }
    waiter.finish(output).await
}
