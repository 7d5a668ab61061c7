//! `shoal volume` manages volumes, which are directories on a node that outlive the tasks that mount them.

mod archive;
mod list;
pub(super) mod relocate;
mod remove;

use std::process::ExitCode;

use bollard::models::VolumeCreateRequest;
use clap::Subcommand;
use shoal_client::Client;
use shoal_client::options::{Filters, Resource};

use super::examples;
use super::format::InspectArgs;
use super::input::confirm;
use super::objects;
use super::output::Output;
use super::service::labels;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum VolumeCommand {
    /// List the volumes of the cluster with their nodes, sizes, services and other copies.
    ///
    /// The list also has the homes, with the driver `host`. A home records the node on which a service has its files
    /// in a host path.
    ///
    /// With --quiet or --format, only this node's volumes and the shares are listed, unless you add --cluster or
    /// the template uses .Node, .Size, .Services, .Copies or .HostPath.
    #[command(visible_alias = "list", after_help = examples::VOLUME_LS)]
    Ls(list::VolumeListArgs),
    /// Create a volume.
    ///
    /// The volume is created on this node, and services that mount it run on this node. With --opt, it is a share: a
    /// network volume, such as an NFS export, that is not tied to any node.
    #[command(after_help = examples::VOLUME_CREATE)]
    Create {
        /// Volume driver: local, or the name of a volume plugin.
        #[arg(short, long, default_value = "local")]
        driver: String,
        /// Option of the volume plugin, or mount option of a share, such as type=nfs, device=:/films or
        /// o=addr=192.0.2.9 (repeatable).
        #[arg(short, long, value_name = "OPTION=VALUE")]
        opt: Vec<String>,
        /// Set a label (repeatable).
        #[arg(long, value_name = "KEY=VALUE")]
        label: Vec<String>,
        /// Volume name [default: generated].
        #[arg(value_name = "VOLUME")]
        name: Option<String>,
    },
    /// Assign a volume or a home to a node without copying any data.
    ///
    /// Services that mount the volume then run on that node, which must already have the volume's current data. To
    /// copy the data too, use `shoal volume move`.
    ///
    /// To move the home of a host path, stop its service, copy the files yourself, and use --force.
    Place {
        /// Assign the volume even if the node has no data or an older copy, or cannot be checked.
        #[arg(short, long)]
        force: bool,
        /// Volume name.
        #[arg(value_name = "VOLUME")]
        name: String,
        /// Node name or ID.
        #[arg(value_name = "NODE")]
        node: String,
    },
    /// Export the contents of a volume on any node as a tar archive.
    ///
    /// The archive shows the volume at one instant. Tasks that write to the volume are paused while its node copies
    /// the files that have changed in the last seconds.
    #[command(after_help = examples::VOLUME_EXPORT)]
    Export(archive::ExportArgs),
    /// Import the contents of a volume from a tar archive, which can be gzipped.
    #[command(after_help = examples::VOLUME_IMPORT)]
    Import(archive::ImportArgs),
    /// Move a volume and its data to another node.
    ///
    /// Other volumes of the same services move too. The tasks that mount them are stopped while the data is copied. If
    /// the move fails or is interrupted, the tasks start again on their old node.
    #[command(after_help = examples::VOLUME_MOVE)]
    Move(relocate::MoveArgs),
    /// Show detailed information about volumes as JSON.
    Inspect {
        #[command(flatten)]
        how: InspectArgs,
        /// Volume names.
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
    },
    /// Remove volumes and their data.
    ///
    /// Removing the home of a host path deletes no files.
    #[command(visible_alias = "remove", after_help = examples::VOLUME_RM)]
    Rm(remove::RemoveArgs),
    /// Remove the volumes on this node that no service mounts.
    ///
    /// This includes the anonymous volumes of removed services, and those that a replica has left behind. Homes and
    /// old copies of volumes are kept. Remove them with `shoal volume rm`.
    Prune {
        /// Also remove named volumes.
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
        VolumeCommand::Ls(args) => return list::run(&args, client, output).await,
        VolumeCommand::Export(args) => archive::export(&args, client, output).await?,
        VolumeCommand::Import(args) => archive::import(&args, client, output).await?,
        VolumeCommand::Move(args) => return relocate::run(&args, client, output).await,
        VolumeCommand::Create { driver, opt, label, name } => {
            let driver_opts = Some(labels(&opt));
            let labels = Some(labels(&label));
            let request = VolumeCreateRequest { name, driver: Some(driver), driver_opts, labels, ..Default::default() };
            let created = client.create_volume(&request).await?;
            let name = &created.name;
            anyhow::ensure!(
                request.labels.iter().flatten().all(|(key, value)| created.labels.get(key) == Some(value)),
                "volume {name} exists without these labels, and its labels cannot be changed: omit --label"
            );
            output.line(name)?;
        }
        VolumeCommand::Place { force, name, node } => {
            client.place_volume(&name, &node, force).await?;
            output.line(&name)?;
        }
        VolumeCommand::Inspect { how, volumes } => {
            return objects::inspect(Resource::Volume, &volumes, &how, client, output).await;
        }
        VolumeCommand::Rm(args) => remove::run(&args, client, output).await?,
        VolumeCommand::Prune { all, force, filter } => {
            confirm(
                force || !all,
                "This will remove all volumes on this node that no service mounts, including their data",
            )?;

            let pruned = client.prune_volumes(&Filters::from_pairs(&filter).and("all", &all.to_string())).await?;
            for name in pruned.volumes_deleted.unwrap_or_default() {
                output.line(&name)?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}
