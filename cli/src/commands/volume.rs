//! `shoal volume`: directories of a node that outlive the tasks that mount them.

mod archive;

use std::process::ExitCode;

use bollard::models::{VolumeCreateRequest, VolumePruneResponse};
use clap::Subcommand;
use serde_json::json;
use shoal_api::volumes::{PlaceVolume, ShownVolume, VolumeList};

use super::format::InspectArgs;
use super::input::confirm;
use super::objects::{self, FilterArgs, ListArgs};
use super::output::Output;
use super::service::labels;
use super::words::joined;
use crate::client::{Client, encoded};

/// What to do with the volumes of the node that is asked.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// List the volumes of this node, and shares.
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Create a volume on this node; services that mount it then run here. With --opt it is a share, on no node.
    Create {
        /// The driver: local.
        #[arg(short, long, default_value = "local")]
        driver: String,
        /// How to mount a share: type=nfs, device=:/films or o=addr=192.0.2.9 (repeat for several).
        #[arg(short, long, value_name = "OPTION=VALUE")]
        opt: Vec<String>,
        /// Add a label (repeat for several).
        #[arg(long, value_name = "KEY=VALUE")]
        label: Vec<String>,
        /// The name of the volume [default: generated].
        #[arg(value_name = "VOLUME")]
        name: Option<String>,
    },
    /// Say on which node a volume lives, whoever claimed it; services that mount it then run there. Nothing is copied.
    Place {
        /// The name of the volume.
        #[arg(value_name = "VOLUME")]
        name: String,
        /// The node, by name or id.
        #[arg(value_name = "NODE")]
        node: String,
    },
    /// Write the contents of a volume of any node to a tar archive.
    Export(archive::ExportArgs),
    /// Fill a volume from a tar archive, optionally gzipped.
    Import(archive::ImportArgs),
    /// Move a volume and its contents to another node. Services that mount it are stopped meanwhile.
    Move(archive::MoveArgs),
    /// Show details of volumes, as JSON.
    Inspect {
        #[command(flatten)]
        how: InspectArgs,
        /// Volumes, by name.
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
    },
    /// Remove volumes and their contents.
    #[command(visible_alias = "remove")]
    Rm {
        /// Give up a volume whose node is down: services then create it again, empty, on another node.
        #[arg(short, long)]
        force: bool,
        /// Volumes, by name.
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
    },
    /// Remove the volumes of this node that no service mounts.
    Prune {
        /// Remove named volumes too; anonymous ones are removed with their tasks.
        #[arg(short, long)]
        all: bool,
        /// Do not ask.
        #[arg(short, long)]
        force: bool,
        /// Remove only what matches, such as label=tier=web (repeat for several).
        #[arg(long, value_name = "KEY=VALUE", value_parser = objects::filter)]
        filter: Vec<(String, String)>,
    },
}

pub(super) async fn run(command: VolumeCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        VolumeCommand::Ls(args) => return list(&args, client, output).await,
        VolumeCommand::Export(args) => archive::export(&args, client).await?,
        VolumeCommand::Import(args) => archive::import(&args, client, output).await?,
        VolumeCommand::Move(args) => return archive::relocate(&args, client, output).await,
        VolumeCommand::Create { driver, opt, label, name } => {
            let (labels, driver_opts) = (Some(labels(&label)), Some(labels(&opt)));
            let request = VolumeCreateRequest { name, driver: Some(driver), driver_opts, labels, ..Default::default() };
            let made: ShownVolume = client.post("/volumes/create", &request).await?;
            output.line(&made.name)?;
        }
        VolumeCommand::Place { name, node } => {
            client.tell(&format!("/shoal/volumes/{}", encoded(&name)), &PlaceVolume { node }).await?;
            output.line(&name)?;
        }
        VolumeCommand::Inspect { how, volumes } => {
            return objects::inspect("/volumes", &volumes, &how, client, output).await;
        }
        VolumeCommand::Rm { force, volumes } => {
            for name in volumes {
                client.discard(&format!("/volumes/{}?force={}", encoded(&name), u8::from(force))).await?;
                output.line(&name)?;
            }
        }
        VolumeCommand::Prune { all, force, filter } => {
            confirm(
                force || !all,
                "This will remove all volumes of this node that no service mounts, with their data",
            )?;
            let mut filter = FilterArgs { filters: filter };
            filter.add("all", &all.to_string());
            let path = format!("/volumes/prune{}", filter.query());
            let pruned: VolumePruneResponse = client.post(&path, &json!({})).await?;
            for name in pruned.volumes_deleted.unwrap_or_default() {
                output.line(&name)?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn list(args: &ListArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let VolumeList { volumes, .. } = client.ask(&format!("/volumes{}", args.filter.query())).await?;
    let row = |ShownVolume { driver, name, status, mountpoint, scope, labels, .. }| {
        // Here, unless the shoal knows it on another node, or on none.
        let lives = status.get("Node").cloned().unwrap_or_else(|| "here".to_owned());
        [driver, name, lives, mountpoint, scope, joined(&labels)]
    };
    let columns = [
        ("DRIVER", "Driver"),
        ("VOLUME NAME", "Name"),
        ("LIVES", "Lives"),
        ("", "Mountpoint"),
        ("", "Scope"),
        ("", "Labels"),
    ];
    args.print(columns, 1, &volumes.into_iter().map(row).collect::<Vec<_>>(), output)
}
