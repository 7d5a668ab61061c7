//! `shoal volume export`, `import` and `move`: backups, restores, and data that follows its service.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use bollard::models::Service;
use clap::Args;
use futures::TryStreamExt;
use http_body_util::BodyExt;
use shoal_api::volumes::PlaceVolume;
use tokio::fs::File;
use tokio_util::io::StreamReader;

use crate::client::{Client, encoded};
use crate::commands::output::Output;
use crate::commands::service::{self, WaitArgs, run_scale};

/// What to export.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Write to this file [default: standard output].
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Read the directory of this node, as for a global service [default: the node where the volume lives].
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// The name of the volume.
    #[arg(value_name = "VOLUME")]
    name: String,
}

/// What to import.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// The node that gets the volume [default: where it lives if that node is up, else this one].
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Replace what the volume has.
    #[arg(short, long)]
    force: bool,
    /// The name of the volume.
    #[arg(value_name = "VOLUME")]
    name: String,
    /// The archive, or `-` for standard input.
    #[arg(value_name = "FILE|-")]
    file: PathBuf,
}

/// What to move.
#[derive(Debug, Args)]
pub struct MoveArgs {
    /// Replace what a directory of this name has on that node.
    #[arg(short, long)]
    force: bool,
    /// The name of the volume.
    #[arg(value_name = "VOLUME")]
    name: String,
    /// The node that gets it, by name or id.
    #[arg(value_name = "NODE")]
    node: String,
}

fn path(name: &str, node: Option<&str>) -> String {
    format!("/shoal/volumes/{}/archive?node={}", encoded(name), encoded(node.unwrap_or_default()))
}

pub(super) async fn export(args: &ExportArgs, client: &Client) -> anyhow::Result<()> {
    ensure!(
        args.output.is_some() || !std::io::stdout().is_terminal(),
        "an archive is not for a terminal: give -o FILE"
    );
    let body = client.open(&path(&args.name, args.node.as_deref())).await?.into_body();
    let broken =
        |_| std::io::Error::other("the archive broke off, and the node's log says why: a task may write to the volume");
    let mut archive = StreamReader::new(body.into_data_stream().map_err(broken));
    let Some(file) = args.output.as_ref().filter(|file| !file.exists() || file.is_file()) else {
        let mut out =
            File::options().append(true).open(args.output.as_deref().unwrap_or("/dev/stdout".as_ref())).await?;
        return Ok(tokio::io::copy_buf(&mut archive, &mut out).await.map(drop)?);
    };
    // The last backup stays until this one is whole.
    let partial = file.with_added_extension("part");
    let written = async {
        let mut out = File::options().write(true).create(true).truncate(true).mode(0o600).open(&partial).await?;
        tokio::io::copy_buf(&mut archive, &mut out).await?;
        out.sync_all().await?;
        tokio::fs::rename(&partial, file).await
    };
    let written = written.await.inspect_err(|_| drop(std::fs::remove_file(&partial)));
    written.with_context(|| format!("cannot write {}", file.display()))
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

/// Whatever becomes of the move, the services get their replicas back.
pub(super) async fn relocate(args: &MoveArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    // A mistyped node stops nothing.
    client.ask::<serde_json::Value>(&format!("/nodes/{}", encoded(&args.node))).await?;
    let services: Vec<Service> = service::ask(client, "/services").await?;
    let users: Vec<(String, u32)> = services.into_iter().filter_map(|service| user(service, &args.name)).collect();
    let moved = async {
        for (name, replicas) in &users {
            output.note(&format!(
                "{name} stops meanwhile; should this command be killed: shoal service scale {name}={replicas}"
            ));
        }
        let stopped: Vec<_> = users.iter().map(|(name, _)| (name.clone(), 0)).collect();
        ensure!(
            run_scale(WaitArgs::new(true), &stopped, client, output).await? == ExitCode::SUCCESS,
            "its services still run"
        );
        let (path, to) = (
            format!("/shoal/volumes/{}/move?force={}", encoded(&args.name), args.force),
            PlaceVolume { node: args.node.clone() },
        );
        tokio::select! {
            moved = client.tell(&path, &to) => moved?,
            _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted"),
        }
        Ok(output.line(&format!("{} lives on {}", args.name, args.node))?)
    };
    let moved = moved.await;
    let back = run_scale(WaitArgs::new(moved.is_ok()), &users, client, output).await;
    moved.with_context(|| format!("cannot move volume {}", args.name)).and(back)
}

/// Returns name and replicas of a service, if it has any and mounts this volume.
fn user(service: Service, volume: &str) -> Option<(String, u32)> {
    let spec = service.spec?;
    let mounts = spec.task_template?.container_spec?.mounts?;
    let replicas = u32::try_from(spec.mode?.replicated?.replicas?).ok().filter(|replicas| *replicas > 0)?;
    mounts.iter().any(|mount| mount.source.as_deref() == Some(volume)).then_some((spec.name?, replicas))
}
