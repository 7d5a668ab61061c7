//! `shoal volume export`, `import` and `move` back up, restore and relocate the data of volumes.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use bollard::models::Service;
use clap::Args;
use hyper::Method;
use shoal_api::volumes::PlaceVolume;
use tokio::fs::File;

use crate::client::{Client, encoded};
use crate::commands::backup::{ArchiveArgs, download};
use crate::commands::output::Output;
use crate::commands::service::{self, WaitArgs, run_scale};

#[derive(Debug, Args)]
pub struct ExportArgs {
    #[command(flatten)]
    archive: ArchiveArgs,
    /// Export the copy on this node, for example for a global service [default: the node that holds the volume].
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Volume name.
    #[arg(value_name = "VOLUME")]
    name: String,
}

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// Node to import the volume on [default: the node that holds the volume if it is up, otherwise this node].
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Replace the existing contents of the volume.
    #[arg(short, long)]
    force: bool,
    /// Volume name.
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Archive to read, or `-` for standard input.
    #[arg(value_name = "FILE|-")]
    file: PathBuf,
}

#[derive(Debug, Args)]
pub struct MoveArgs {
    /// Replace an existing volume of the same name on the destination node.
    #[arg(short, long)]
    force: bool,
    /// Volume name.
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Name or ID of the destination node.
    #[arg(value_name = "NODE")]
    node: String,
}

fn path(name: &str, node: Option<&str>) -> String {
    format!("/shoal/volumes/{}/archive?node={}", encoded(name), encoded(node.unwrap_or_default()))
}

pub(super) async fn export(args: &ExportArgs, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    download(Method::GET, &path(&args.name, args.node.as_deref()), &args.archive, client, output).await
}

pub(super) async fn import(args: &ImportArgs, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let path = format!("{}&force={}", path(&args.name, args.node.as_deref()), args.force);
    if args.file == Path::new("-") {
        client.upload(&path, tokio::io::stdin()).await?;
    } else {
        let file = File::open(&args.file).await.with_context(|| format!("cannot read {}", args.file.display()))?;
        client.upload(&path, file).await?;
    }
    Ok(output.line(&args.name)?)
}

/// Stops the services that mount a volume, moves it, and restores their replica counts even if the move failed.
pub(super) async fn relocate(args: &MoveArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    // Look up the node first, so that a mistyped name does not stop any service.
    client.get_json::<serde_json::Value>(&format!("/nodes/{}", encoded(&args.node))).await?;
    let services: Vec<Service> = service::get_json(client, "/services").await?;
    let users: Vec<(String, u32)> = services.into_iter().filter_map(|service| user(service, &args.name)).collect();

    let moved = stop_and_move(args, &users, client, output).await;
    let restored = run_scale(WaitArgs::new(moved.is_ok()), &users, client, output).await;
    moved.with_context(|| format!("cannot move volume {}", args.name)).and(restored)
}

async fn stop_and_move(
    args: &MoveArgs,
    users: &[(String, u32)],
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    for (name, replicas) in users {
        output.note(&format!(
            "Stopping {name} during the move. If this command is killed, run: shoal service scale {name}={replicas}"
        ));
    }
    let stopped: Vec<_> = users.iter().map(|(name, _)| (name.clone(), 0)).collect();
    let code = run_scale(WaitArgs::new(true), &stopped, client, output).await?;
    ensure!(code == ExitCode::SUCCESS, "the services that mount it are still running");

    let path = format!("/shoal/volumes/{}/move?force={}", encoded(&args.name), args.force);
    let destination = PlaceVolume { node: args.node.clone() };
    tokio::select! {
        moved = client.post_without_response(&path, &destination) => moved?,
        _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted"),
    }
    Ok(output.line(&format!("{} lives on {}", args.name, args.node))?)
}

/// Returns the name and replica count of a service, if it mounts the volume and has at least one replica.
fn user(service: Service, volume: &str) -> Option<(String, u32)> {
    let spec = service.spec?;
    let mounts = spec.task_template?.container_spec?.mounts?;
    let replicas = u32::try_from(spec.mode?.replicated?.replicas?).ok().filter(|replicas| *replicas > 0)?;
    mounts.iter().any(|mount| mount.source.as_deref() == Some(volume)).then_some((spec.name?, replicas))
}
