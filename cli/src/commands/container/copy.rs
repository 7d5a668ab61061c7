//! `shoal cp` copies files into and out of a container. It decides which name the copy gets, as `cp -r` does.

mod unpack;

use std::fs;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use clap::Args;
use futures::TryStreamExt;
use shoal_api::ignore::Selection;
use shoal_api::paths::clean;
use shoal_client::Client;
use shoal_client::models::PathStat;
use shoal_client::streams::body_from;
use tokio::io::AsyncWriteExt;
use tokio_util::io::{StreamReader, SyncIoBridge};

use crate::commands::output::Output;
use crate::commands::pack::{self};
use crate::commands::stack;
use unpack::Destination;

#[derive(Debug, Args)]
pub struct CopyArgs {
    /// Give uploaded files to the container's user, and keep the owners of downloaded files.
    #[arg(short, long)]
    archive: bool,
    /// If the source is a symbolic link, copy its target.
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// CONTAINER:PATH, SERVICE:PATH, a local path, or `-` to read a tar archive from standard input.
    source: String,
    /// CONTAINER:PATH, SERVICE:PATH, a local path, or `-` to write a tar archive to standard output.
    destination: String,
}

/// A path in a container, as the user wrote it.
struct Remote<'a> {
    container: &'a str,
    path: &'a str,
}

impl<'a> Remote<'a> {
    /// Returns `None` for a local path. A local path with a colon must start with a dot or contain an earlier slash.
    fn parse(text: &'a str) -> Option<Self> {
        let (container, path) = text.split_once(':')?;
        let is_local = container.is_empty() || container.starts_with('.') || container.contains('/');
        (!is_local).then_some(Self { container, path })
    }

    /// Describes a path in this container. Returns `None` if the path or the container does not exist.
    async fn stat(&self, path: &str, client: &Client) -> anyhow::Result<Option<PathStat>> {
        match client.stat_path(self.container, path).await {
            Err(error) if error.is_status(404) => Ok(None),
            stat => Ok(Some(stat?)),
        }
    }

    /// Returns the absolute path. If the path is a symbolic link, returns the link's target.
    async fn resolve(&self, client: &Client) -> anyhow::Result<String> {
        let path = clean(self.path);
        let target = self.stat(&path, client).await?.map(|stat| stat.link_target);
        Ok(target.filter(|target| !target.is_empty()).map_or(path, |target| clean(&target)))
    }
}

pub(super) async fn run(args: &CopyArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match (Remote::parse(&args.source), Remote::parse(&args.destination)) {
        (Some(Remote { path: "", .. }), None) | (None, Some(Remote { path: "", .. })) => {
            bail!("the path in the container is missing: write CONTAINER:PATH")
        }
        (Some(source), None) => {
            let container = &stack::in_project(source.container, client).await;
            download(&Remote { container, ..source }, args, client, output).await?;
        }
        (None, Some(destination)) => {
            let container = &stack::in_project(destination.container, client).await;
            upload(&Remote { container, ..destination }, args, client).await?;
        }
        (Some(_), Some(_)) => bail!("cannot copy between containers: use `shoal cp A:PATH - | shoal cp - B:DIRECTORY`"),
        (None, None) => bail!("the source or the destination must be in a container: write CONTAINER:PATH"),
    }
    Ok(ExitCode::SUCCESS)
}

async fn upload(destination: &Remote<'_>, args: &CopyArgs, client: &Client) -> anyhow::Result<()> {
    let container = destination.container;
    let target = destination.resolve(client).await?;
    if args.source == "-" {
        return Ok(client.upload_path(container, &target, args.archive, body_from(tokio::io::stdin())).await?);
    }

    let cannot_read = || format!("cannot read {}", args.source);
    let mut source = PathBuf::from(&args.source);
    if args.follow_link {
        source = source.canonicalize().with_context(cannot_read)?;
    }
    let is_directory = source.symlink_metadata().with_context(cannot_read)?.is_dir();

    let existing = destination.stat(&target, client).await?.map(|stat| stat.is_directory());
    if existing.is_none() && destination.stat("/", client).await?.is_none() {
        // Report a missing container instead of a missing directory. Only a download has the node's message.
        drop(client.download_path(container, "/").await?);
    }
    let (directory, name) = place(args, &args.source, is_directory, Path::new(&target), existing)?;

    let directory = directory.to_string_lossy();
    pack::send(
        |body| client.upload_path(container, &directory, args.archive, body),
        move |packer| {
            packer.keep_owners = true;
            packer.add_tree(&source, &name, &|_| Selection::Include)
        },
    )
    .await
}

async fn download(source: &Remote<'_>, args: &CopyArgs, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let expects_directory = names_directory(source.path);
    let path = if args.follow_link || expects_directory { source.resolve(client).await? } else { clean(source.path) };

    let to_stdout = args.destination == "-";
    ensure!(!to_stdout || !io::stdout().is_terminal(), "refusing to write an archive to a terminal: redirect it");
    let suffix = if to_stdout && source.path.ends_with("/.") { "/." } else { "" };
    let (stat, chunks) = client.download_path(source.container, &format!("{path}{suffix}")).await?;
    let is_directory = stat.is_directory();
    ensure!(is_directory || !expects_directory, "{} is not a directory", args.source);

    let chunks = chunks.map_err(|_| io::Error::other("the archive is incomplete: see the node's log"));
    let mut archive = StreamReader::new(chunks);
    if to_stdout {
        let mut stdout = tokio::io::stdout();
        tokio::io::copy_buf(&mut archive, &mut stdout).await?;
        return Ok(stdout.flush().await?);
    }

    let target = fs::canonicalize(&args.destination).or_else(|_| std::path::absolute(&args.destination))?;
    let existing = target.metadata().ok();
    ensure!(
        existing.as_ref().is_none_or(|metadata| metadata.is_dir() || metadata.is_file()),
        "{} is neither a directory nor a regular file",
        args.destination
    );
    let existing = existing.map(|metadata| metadata.is_dir());
    let (directory, name) = place(args, source.path, is_directory, &target, existing)?;

    let destination = Destination { directory, old_name: base_name(&path), name, keep_owners: args.archive };
    let archive = SyncIoBridge::new(archive);
    let skipped = tokio::task::spawn_blocking(move || destination.unpack(archive)).await??;
    if skipped > 0 {
        output.warning(format!("device files are not copied: skipped {skipped}"));
    }
    Ok(())
}

/// Returns the directory that receives the copy, and the copy's name. The name is empty if only the contents of the
/// source are copied. `target_is_directory` is `None` if the target does not exist.
fn place(
    args: &CopyArgs,
    source: &str,
    source_is_directory: bool,
    target: &Path,
    target_is_directory: Option<bool>,
) -> anyhow::Result<(PathBuf, PathBuf)> {
    let destination = &args.destination;
    match target_is_directory {
        Some(true) => return Ok((target.to_owned(), base_name(source))),
        Some(false) if source_is_directory => bail!("cannot copy a directory to the file {destination}"),
        _ => ensure!(source_is_directory || !names_directory(destination), "there is no directory {destination}"),
    }

    let split = target.parent().zip(target.file_name());
    let (directory, name) = split.with_context(|| format!("there is no directory {destination}"))?;
    Ok((directory.to_owned(), name.into()))
}

/// Returns the last component of a path. It is empty if the path stands for the contents of a directory.
fn base_name(path: &str) -> PathBuf {
    let last = path.trim_end_matches('/').rsplit('/').next();
    last.filter(|name| !matches!(*name, "." | "..")).unwrap_or_default().into()
}

fn names_directory(path: &str) -> bool {
    path.ends_with('/') || path.ends_with("/.")
}
