//! `shoal volume` manages volumes, which are directories on a node that outlive the tasks that mount them.

mod archive;

use std::process::ExitCode;

use bollard::models::{VolumeCreateRequest, VolumePruneResponse};
use clap::Subcommand;
use serde_json::json;
use shoal_api::volumes::{PlaceVolume, ShownVolume, VolumeList};

use super::examples;
use super::format::InspectArgs;
use super::input::confirm;
use super::objects::{self, FilterArgs, ListArgs};
use super::output::Output;
use super::service::labels;
use super::words::joined;
use crate::client::{Client, encoded};

#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// List the volumes on this node, and shared volumes.
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Create a volume.
    ///
    /// The volume is created on this node, and services that mount it run on this node. With --opt, it is a shared
    /// volume, such as an NFS export, that is not tied to any node.
    #[command(after_help = examples::VOLUME_CREATE)]
    Create {
        /// Volume driver. Only local is supported.
        #[arg(short, long, default_value = "local")]
        driver: String,
        /// Mount option of a shared volume, such as type=nfs, device=:/films or o=addr=192.0.2.9 (repeatable).
        #[arg(short, long, value_name = "OPTION=VALUE")]
        opt: Vec<String>,
        /// Set a label (repeatable).
        #[arg(long, value_name = "KEY=VALUE")]
        label: Vec<String>,
        /// Volume name [default: generated].
        #[arg(value_name = "VOLUME")]
        name: Option<String>,
    },
    /// Assign a volume to a node without copying any data.
    ///
    /// This overrides the current assignment. Services that mount the volume then run on that node.
    Place {
        /// Volume name.
        #[arg(value_name = "VOLUME")]
        name: String,
        /// Node name or ID.
        #[arg(value_name = "NODE")]
        node: String,
    },
    /// Export the contents of a volume on any node as a tar archive.
    ///
    /// On XFS and Btrfs, tasks that write to the volume are paused briefly while its files are cloned. On other file
    /// systems, use --pause to get a consistent archive of a volume that is in use.
    #[command(after_help = examples::VOLUME_EXPORT)]
    Export(archive::ExportArgs),
    /// Import the contents of a volume from a tar archive, which can be gzipped.
    #[command(after_help = examples::VOLUME_IMPORT)]
    Import(archive::ImportArgs),
    /// Move a volume and its data to another node.
    ///
    /// Services that mount the volume are stopped during the move.
    #[command(after_help = examples::VOLUME_MOVE)]
    Move(archive::MoveArgs),
    /// Show detailed information about volumes as JSON.
    Inspect {
        #[command(flatten)]
        how: InspectArgs,
        /// Volume names.
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
    },
    /// Remove volumes and their data.
    #[command(visible_alias = "remove")]
    Rm {
        /// Remove a volume even if its node is down. Services then create an empty volume on another node.
        #[arg(short, long)]
        force: bool,
        /// Volume names.
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
    },
    /// Remove the volumes on this node that no service mounts.
    Prune {
        /// Also remove named volumes. Anonymous volumes are removed automatically with their tasks.
        #[arg(short, long)]
        all: bool,
        /// Do not prompt for confirmation.
        #[arg(short, long)]
        force: bool,
        /// Remove only the volumes that match a filter such as label=tier=web (repeatable).
        #[arg(long, value_name = "KEY=VALUE", value_parser = objects::filter)]
        filter: Vec<(String, String)>,
    },
}

pub(super) async fn run(command: VolumeCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        VolumeCommand::Ls(args) => return list(&args, client, output).await,
        VolumeCommand::Export(args) => archive::export(&args, client, output).await?,
        VolumeCommand::Import(args) => archive::import(&args, client, output).await?,
        VolumeCommand::Move(args) => return archive::relocate(&args, client, output).await,
        VolumeCommand::Create { driver, opt, label, name } => {
            let driver_opts = Some(labels(&opt));
            let labels = Some(labels(&label));
            let request = VolumeCreateRequest { name, driver: Some(driver), driver_opts, labels, ..Default::default() };
            let created: ShownVolume = client.post("/volumes/create", &request).await?;
            output.line(&created.name)?;
        }
        VolumeCommand::Place { name, node } => {
            client.post_without_response(&format!("/shoal/volumes/{}", encoded(&name)), &PlaceVolume { node }).await?;
            output.line(&name)?;
        }
        VolumeCommand::Inspect { how, volumes } => {
            return objects::inspect("/volumes", &volumes, &how, client, output).await;
        }
        VolumeCommand::Rm { force, volumes } => {
            for name in volumes {
                client
                    .delete_without_response(&format!("/volumes/{}?force={}", encoded(&name), u8::from(force)))
                    .await?;
                output.line(&name)?;
            }
        }
        VolumeCommand::Prune { all, force, filter } => {
            confirm(
                force || !all,
                "This will remove all volumes on this node that no service mounts, including their data",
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
    let VolumeList { volumes, .. } = client.get_json(&format!("/volumes{}", args.filter.query())).await?;
    let row = |ShownVolume { driver, name, status, mountpoint, scope, labels, .. }| {
        // The status has a `Node` entry only if the volume is on another node or is not tied to a node.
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
