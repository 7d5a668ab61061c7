//! `shoal image push` sends an image from this machine to a node, without the layers that the node already has.

mod archive;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, ensure};
use axum::body::Body;
use clap::Args;
use futures::TryStreamExt;
use shoal_api::units::{progress_bar, size};
use shoal_client::Client;
use shoal_images::{Digest, Limits};
use tokio::task::spawn_blocking;
use tokio_util::io::ReaderStream;

use super::{BAR_CHARS, CHUNK_BYTES, PROGRESS_INTERVAL};
use crate::commands::output::Output;
use crate::commands::words::short_id;
use archive::ImageArchive;

/// Number of digests in one request.
const DIGESTS_MAX: usize = 1024;

#[derive(Debug, Args)]
pub struct ImagePushArgs {
    /// Send the images in an archive instead of asking Docker. `-` reads standard input.
    #[arg(short, long, value_name = "FILE|-", conflicts_with = "images")]
    input: Option<PathBuf>,
    /// Do not show progress.
    #[arg(short, long)]
    quiet: bool,
    /// Names of images in this machine's Docker.
    #[arg(value_name = "IMAGE", required_unless_present = "input")]
    images: Vec<String>,
}

pub(super) async fn run(args: ImagePushArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut progress = Progress((!args.quiet).then(Output::new));

    let reading = spawn_blocking(move || {
        let file = match &args.input {
            Some(path) => open(path).with_context(|| format!("cannot read {}", path.display()))?,
            None => export(&args.images)?,
        };
        ImageArchive::scan(file).context("invalid image archive: create it with `docker save` or as an OCI layout")
    });
    let archive = progress.during(reading, || "reading the image…".to_owned()).await??;

    let layers = archive.layers();
    let digests: Vec<Digest> = layers.keys().copied().collect();
    let stored = stored_on_node(&digests, client).await?;
    for (digest, bytes) in &layers {
        let status = if stored.contains(digest) { "Already exists" } else { "Sending" };
        progress.note(&format!("{}: {status} ({})", short_id(&digest.to_string()), size(*bytes)));
    }

    let packing = spawn_blocking(move || archive.pack(&stored, temporary_file()?));
    let packed = progress.during(packing, || "compressing…".to_owned()).await?;
    let loaded = upload(packed.context("cannot compress the image")?, client, &mut progress).await?;
    output.lines(&loaded)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns a file without a name, which disappears even if the command is killed.
fn temporary_file() -> anyhow::Result<File> {
    tempfile::tempfile().context("cannot create a temporary file (TMPDIR selects the directory)")
}

/// Opens an archive. It is read twice, so the data from a pipe is copied to a file.
fn open(path: &Path) -> anyhow::Result<File> {
    if path == Path::new("-") {
        ensure!(!io::stdin().is_terminal(), "standard input is a terminal: redirect it from an archive");
        return spool(io::stdin());
    }

    let file = File::open(path)?;
    if file.metadata()?.is_file() { Ok(file) } else { spool(file) }
}

fn spool(source: impl io::Read) -> anyhow::Result<File> {
    let bytes_max = Limits::default().archive_bytes_max;
    let mut file = temporary_file()?;
    let bytes = io::copy(&mut source.take(bytes_max + 1), &mut file)?;
    ensure!(bytes <= bytes_max, "the archive is larger than {}", size(bytes_max));
    Ok(file)
}

/// Runs `docker save`, which knows the user's Docker context. Docker prints its own errors.
fn export(images: &[String]) -> anyhow::Result<File> {
    let file = temporary_file()?;
    let mut docker = Command::new("docker");
    docker.args(["save", "--"]).args(images).stdin(Stdio::null()).stdout(file.try_clone()?);

    let status = docker.status().context("cannot run docker (to send an archive, use --input FILE)")?;
    ensure!(status.success(), "`docker save` cannot export the image (to send an archive, use --input FILE)");
    Ok(file)
}

async fn stored_on_node(digests: &[Digest], client: &Client) -> anyhow::Result<BTreeSet<Digest>> {
    let mut stored = BTreeSet::new();
    for batch in digests.chunks(DIGESTS_MAX) {
        stored.extend(client.stored_blobs(batch).await?);
    }
    Ok(stored)
}

/// Loads an archive on the node, and returns the node's line about each image.
async fn upload(file: File, client: &Client, progress: &mut Progress) -> anyhow::Result<Vec<String>> {
    let total = file.metadata()?.len();
    let sent = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&sent);
    let chunks = ReaderStream::with_capacity(tokio::fs::File::from_std(file), CHUNK_BYTES).inspect_ok(move |chunk| {
        counter.fetch_add(chunk.len() as u64, Ordering::Relaxed);
    });

    let loading = async {
        let mut messages = client.load_images(Body::from_stream(chunks)).await?;
        let mut lines = Vec::new();
        while let Some(message) = messages.try_next().await? {
            lines.extend(message.stream.map(|line| line.trim_end().to_owned()));
        }
        ensure!(!lines.is_empty(), "the node did not confirm the image: see its log");
        Ok(lines)
    };
    let bar = || format!("sending… {}", progress_bar(sent.load(Ordering::Relaxed), total, BAR_CHARS));
    let lines = progress.during(loading, bar).await?;

    progress.note(&format!("Sent {}", size(total)));
    Ok(lines)
}

/// The progress display, which is `None` with `--quiet`.
struct Progress(Option<Output>);

impl Progress {
    fn note(&mut self, text: &str) {
        if let Some(output) = &mut self.0 {
            output.note(text);
        }
    }

    async fn during<T>(&mut self, work: impl Future<Output = T>, text: impl Fn() -> String) -> T {
        let Some(output) = &mut self.0 else { return work.await };
        let mut work = std::pin::pin!(work);
        loop {
            if let Ok(outcome) = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
                output.clear_progress();
                return outcome;
            }
            output.progress(&text());
        }
    }
}
