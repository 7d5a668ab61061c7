//! `shoal volume export` and `import` back up and restore the data of volumes.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use shoal_client::Client;
use shoal_client::streams::body_from;
use tokio::fs::File;

use crate::commands::node_backup::{ArchiveArgs, download};
use crate::commands::output::Output;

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
    /// Replace the existing contents of the volume, even if they are on a node that is down.
    #[arg(short, long)]
    force: bool,
    /// Volume name.
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Archive to read, or `-` for standard input.
    #[arg(value_name = "FILE|-")]
    file: PathBuf,
}

pub(super) async fn export(args: &ExportArgs, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    download(client.export_volume(&args.name, args.node.as_deref(), args.archive.pause()), &args.archive, output)
        .await?;
    Ok(())
}

pub(super) async fn import(args: &ImportArgs, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let archive = if args.file == Path::new("-") {
        body_from(tokio::io::stdin())
    } else {
        body_from(File::open(&args.file).await.with_context(|| format!("cannot read {}", args.file.display()))?)
    };
    client.import_volume(&args.name, args.node.as_deref(), args.force, archive).await?;
    Ok(output.line(&args.name)?)
}
