//! `shoal node backup`, and the download of an archive, which it shares with `shoal volume export`.

use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use futures::TryStreamExt;
use shoal_api::snapshot::{PAUSE_DEFAULT, SnapshotReport};
use shoal_api::units::{parse_duration, size};
use shoal_api::volumes::ShownVolume;
use shoal_client::options::Filters;
use shoal_client::streams::Backup;
use shoal_client::{Client, ClientError};
use tokio::fs::File;
use tokio::io::{AsyncBufRead, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::io::StreamReader;

use super::output::Output;

/// Only the owner can read an archive, because it contains data or keys.
const MODE: u32 = 0o600;
/// The limit that `--pause` sets.
pub(super) const LONG_PAUSE: Duration = Duration::from_mins(5);

#[derive(Debug, Args)]
pub struct ArchiveArgs {
    /// Write to a file instead of standard output.
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Allow a long pause. This is short for --pause-timeout 5m.
    #[arg(long)]
    pause: bool,
    /// Resume the tasks that write to a volume and fail if their pause takes longer than this [default: 5s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pause_timeout: Option<Duration>,
}

impl ArchiveArgs {
    /// Returns `None` for standard output.
    fn file(&self) -> Option<&Path> {
        self.output.as_deref().filter(|file| *file != Path::new("-"))
    }

    /// Returns the longest time for which the node may pause tasks.
    pub(super) fn pause(&self) -> Duration {
        self.pause_timeout.unwrap_or(if self.pause { LONG_PAUSE } else { PAUSE_DEFAULT })
    }
}

#[derive(Debug, Args)]
pub struct BackupArgs {
    #[command(flatten)]
    archive: ArchiveArgs,
    /// Include the node's images. Use this if you have loaded images that no registry has.
    #[arg(long)]
    images: bool,
}

pub(super) async fn run(args: &BackupArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    if args.archive.file().is_none() {
        restrict_redirected_output().context("cannot make the output file private")?;
    }

    let node = client.info().await?.name;
    let volumes = client.volumes(&Filters::none()).await?.volumes;
    let bytes = download(client.back_up_node(args.images, args.archive.pause()), &args.archive, output).await?;

    let images = if args.images { "all on this node" } else { "none (add --images to include them)" };
    output.note(&format!("Saved the identity and state of node {node} ({}).", size(bytes)));
    output.note(&format!("Volumes: {}\nImages:  {images}", saved_volumes(&volumes)));
    output.note("The volumes of other nodes, network shares and plugins are not included.");
    Ok(ExitCode::SUCCESS)
}

fn saved_volumes(volumes: &[ShownVolume]) -> String {
    let local = volumes.iter().filter(|volume| volume.driver == "local" && volume.options.is_empty());
    let names: Vec<&str> = local.map(|volume| volume.name.as_str()).collect();
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

/// Sets the mode of the file that standard output is redirected to, if any.
fn restrict_redirected_output() -> io::Result<()> {
    let stdout = std::fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
    if stdout.metadata()?.is_file() { stdout.set_permissions(PermissionsExt::from_mode(MODE)) } else { Ok(()) }
}

/// Requests an archive, reports how it was captured, and writes it. Returns its size in bytes.
pub(super) async fn download(
    request: impl Future<Output = Result<Backup, ClientError>>,
    args: &ArchiveArgs,
    output: &mut Output,
) -> anyhow::Result<u64> {
    ensure!(
        args.file().is_some() || !io::stdout().is_terminal(),
        "refusing to write an archive to a terminal: use -o FILE or redirect the output"
    );

    let Backup { report, chunks } = request.await?;

    if report.paused_tasks > 0 {
        output.note(&describe_pause(&report));
    }

    let broken = |_| io::Error::other("the archive is incomplete: see the node's log");
    let archive = StreamReader::new(chunks.map_err(broken));

    match args.file() {
        Some(file) if !file.exists() || file.is_file() => {
            replace(file, archive).await.with_context(|| format!("cannot write {}", file.display()))
        }
        Some(device) => Ok(copy(archive, &mut File::options().append(true).open(device).await?).await?),
        None => Ok(copy(archive, &mut File::from_std(io::stdout().as_fd().try_clone_to_owned()?.into())).await?),
    }
}

fn describe_pause(report: &SnapshotReport) -> String {
    let tasks = if report.paused_tasks == 1 { "task" } else { "tasks" };
    let method = if report.reflink { "clone" } else { "copy" };
    let seconds = Duration::from_millis(report.paused_ms).as_secs_f64();
    format!("Paused {} {tasks} for {seconds:.3} s to {method} the changes.", report.paused_tasks)
}

/// Writes a new file, and keeps the previous backup until the new one is complete.
async fn replace(file: &Path, archive: impl AsyncBufRead + Unpin) -> io::Result<u64> {
    // The rename would replace a link itself. `metadata` fails for a link that the kernel refuses to follow.
    let file = if file.is_symlink() { file.metadata().and_then(|_| file.canonicalize())? } else { file.to_owned() };
    let file = std::path::absolute(file)?;
    let folder = file.parent().ok_or(io::ErrorKind::IsADirectory)?;

    // Only the owner can read a temporary file. It is removed when it is dropped, so Ctrl-C becomes an error.
    let partial = tempfile::Builder::new().prefix(".shoal-").suffix(".part").tempfile_in(folder)?;
    let mut out = File::from_std(partial.as_file().try_clone()?);
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let bytes = tokio::select! {
        bytes = copy(archive, &mut out) => bytes?,
        _ = interrupt.recv() => return Err(io::ErrorKind::Interrupted.into()),
        _ = terminate.recv() => return Err(io::ErrorKind::Interrupted.into()),
    };

    out.sync_all().await?;
    partial.persist(&file)?;
    File::open(folder).await?.sync_all().await?;
    Ok(bytes)
}

async fn copy(mut archive: impl AsyncBufRead + Unpin, out: &mut File) -> io::Result<u64> {
    let bytes = tokio::io::copy_buf(&mut archive, out).await?;
    out.flush().await?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dash_means_standard_output() {
        let args = ArchiveArgs { output: Some("-".into()), pause: false, pause_timeout: None };
        assert_eq!(args.file(), None);
    }

    #[tokio::test]
    async fn archive_replaces_the_destination_of_a_link() {
        let top = tempfile::tempdir().unwrap();
        let link = top.path().join("link");
        let destination = top.path().join("destination");
        std::os::unix::fs::symlink("destination", &link).unwrap();
        assert!(replace(&link, b"new".as_slice()).await.is_err());

        std::fs::write(&destination, "old").unwrap();
        let download = top.path().join("destination.part");
        std::fs::write(&download, "mine").unwrap();
        replace(&link, b"new".as_slice()).await.unwrap();
        assert_eq!(std::fs::read_to_string(&download).unwrap(), "mine");
        assert!(link.is_symlink());
        assert_eq!(std::fs::read_to_string(&destination).unwrap(), "new");
    }
}
