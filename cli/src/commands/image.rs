//! `shoal image` manages the images of this node. Other nodes can fetch these images from it.

pub(super) mod pull;
mod push;
mod save;

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use axum::body::Body;
use bollard::models::{ImageDeleteResponseItem, ImageSummary};
use clap::{Args, Subcommand};
use futures::{TryFutureExt, TryStreamExt};
use shoal_api::timestamp::rfc3339;
use shoal_api::units::{progress_bar, size};
use shoal_client::Client;
use shoal_client::options::{Filters, Resource};
use shoal_images::Reference;
use tokio::io::AsyncRead;
use tokio_util::io::ReaderStream;

use super::examples;
use super::format::InspectArgs;
use super::input::confirm;
use super::objects::{self, Failures, ListArgs};
use super::output::Output;
use crate::commands::words::{ago, short_id};

/// Size of the read buffer for archives.
const CHUNK_BYTES: usize = 256 * 1024;
/// How often the progress of a load or save is updated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
const BAR_CHARS: u64 = 30;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum ImageCommand {
    /// Load images from a tar archive.
    ///
    /// The archive can come from `docker save` or contain an OCI layout, and it can be gzipped. Load an image on one
    /// manager only: the other nodes fetch it when they need it.
    #[command(after_help = examples::IMAGE_LOAD)]
    Load(LoadArgs),
    /// Pull an image from its registry or from other nodes.
    #[command(after_help = examples::IMAGE_PULL)]
    Pull(PullArgs),
    /// Send images from this machine's Docker, or from an archive, to the cluster.
    ///
    /// Only the layers that the node lacks are transferred. Other nodes fetch the image from that node when they need
    /// it. To upload an image to a registry, use `shoal push`.
    #[command(after_help = examples::IMAGE_PUSH)]
    Push(push::ImagePushArgs),
    /// List the images on this node.
    #[command(visible_alias = "list")]
    Ls(ImageListArgs),
    /// Show detailed information about images as JSON.
    Inspect {
        #[command(flatten)]
        how: InspectArgs,
        /// Image names or IDs.
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
    },
    /// Create a tag that refers to an existing image.
    Tag(TagArgs),
    /// Save images to a tar archive in the format of `docker save`.
    #[command(after_help = examples::IMAGE_SAVE)]
    Save(SaveArgs),
    /// Remove untagged images and unused image data, except for the images in the history of a service.
    Prune {
        /// Remove all images that no service or container uses, except for each service's previous image.
        #[arg(short, long)]
        all: bool,
        /// Do not prompt for confirmation.
        #[arg(short, long)]
        force: bool,
        /// Remove only the images that match a filter such as label=tier=web (repeatable).
        #[arg(long, value_name = "KEY=VALUE", value_parser = objects::filter)]
        filter: Vec<(String, String)>,
    },
    /// Remove image tags. Removing the last tag deletes the image from this node.
    #[command(visible_alias = "remove")]
    Rm(ImageRemoveArgs),
}

/// The image commands that Docker also has at the top level.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum ImageShortcut {
    /// List the images on this node.
    Images(ImageListArgs),
    /// Pull an image from its registry or from other nodes.
    Pull(PullArgs),
    /// Create a tag that refers to an existing image.
    Tag(TagArgs),
    /// Remove image tags. Removing the last tag deletes the image from this node.
    Rmi(ImageRemoveArgs),
    /// Save images to a tar archive in the format of `docker save`.
    Save(SaveArgs),
    /// Load images from a tar archive.
    Load(LoadArgs),
}

impl From<ImageShortcut> for ImageCommand {
    fn from(shortcut: ImageShortcut) -> Self {
        match shortcut {
            ImageShortcut::Images(args) => Self::Ls(args),
            ImageShortcut::Pull(args) => Self::Pull(args),
            ImageShortcut::Tag(args) => Self::Tag(args),
            ImageShortcut::Rmi(args) => Self::Rm(args),
            ImageShortcut::Save(args) => Self::Save(args),
            ImageShortcut::Load(args) => Self::Load(args),
        }
    }
}

#[derive(Debug, Args)]
pub struct LoadArgs {
    /// Archive to read, or `-` for standard input.
    #[arg(value_name = "FILE|-", default_value = "-")]
    file: PathBuf,
    /// Archive to read, as in `docker load`.
    #[arg(short, long, value_name = "FILE", conflicts_with = "file")]
    input: Option<PathBuf>,
    /// Suppress progress output.
    #[arg(short, long)]
    quiet: bool,
}

#[derive(Debug, Args)]
pub struct PullArgs {
    /// Print only the name of the image.
    #[arg(short, long)]
    quiet: bool,
    /// Image name, with a tag or digest.
    image: String,
}

#[derive(Debug, Args)]
pub struct ImageListArgs {
    /// Show all images. This is the default, because shoal keeps no intermediate images.
    #[arg(short, long)]
    all: bool,
    /// Do not truncate IDs.
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    args: ListArgs,
    /// Show only the images with this name, which can have a tag and the wildcard `*`.
    #[arg(value_name = "REPOSITORY")]
    reference: Option<String>,
}

#[derive(Debug, Args)]
pub struct TagArgs {
    /// Name or ID of the existing image.
    image: String,
    #[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are part of the help text")]
    /// New name, as NAME[:TAG].
    name: String,
}

#[derive(Debug, Args)]
pub struct SaveArgs {
    /// Write to a file instead of standard output.
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Image names or IDs.
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ImageRemoveArgs {
    /// Remove the image even if a task or container on this node uses it.
    #[arg(short, long)]
    force: bool,
    /// Image names or IDs.
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

pub(super) async fn run(command: ImageCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        ImageCommand::Load(LoadArgs { file, input, quiet }) => {
            load(&input.unwrap_or(file), quiet, client, output).await
        }
        ImageCommand::Pull(PullArgs { quiet, image }) => pull::pull(&image, quiet, client, output).await,
        ImageCommand::Push(args) => push::run(args, client, output).await,
        ImageCommand::Tag(TagArgs { image, name }) => tag(&image, &name, client).await,
        ImageCommand::Save(SaveArgs { output: file, images }) => {
            save::save(file.as_deref(), &images, client, output).await
        }
        ImageCommand::Prune { all, force, filter } => {
            let which = if all { "that no service uses, even if no other node has them" } else { "that have no tag" };
            confirm(force, &format!("This will remove all images on this node {which}"))?;
            prune(&Filters::from_pairs(&filter).and("dangling", &(!all).to_string()), client, output).await
        }
        ImageCommand::Ls(ImageListArgs { no_trunc, mut args, reference, .. }) => {
            if let Some(reference) = reference {
                args.filter.add("reference", &reference);
            }
            list(no_trunc, &args, client, output).await
        }
        ImageCommand::Inspect { how, images } => objects::inspect(Resource::Image, &images, &how, client, output).await,
        ImageCommand::Rm(ImageRemoveArgs { force, images }) => remove(&images, force, client, output).await,
    }
}

async fn load(file: &Path, quiet: bool, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let archive: Box<dyn AsyncRead + Send + Unpin> = if file == Path::new("-") {
        ensure!(!std::io::stdin().is_terminal(), "cannot read an archive from a terminal: name a file");
        Box::new(tokio::io::stdin())
    } else {
        let opened = tokio::fs::File::open(file).await.with_context(|| format!("cannot open {}", file.display()))?;
        if opened.metadata().await.is_ok_and(|metadata| metadata.is_dir()) {
            bail!("{} is a directory: run `tar -C {0} -cf layout.tar .` and load layout.tar", file.display());
        }
        Box::new(opened)
    };

    let total_bytes = std::fs::metadata(file).ok().filter(std::fs::Metadata::is_file).map(|metadata| metadata.len());
    let sent_bytes = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&sent_bytes);
    let stream = ReaderStream::with_capacity(archive, CHUNK_BYTES).inspect_ok(move |chunk| {
        counter.fetch_add(chunk.len() as u64, Ordering::Relaxed);
    });

    let mut messages = std::pin::pin!(client.load_images(Body::from_stream(stream)).try_flatten_stream());
    let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
    loop {
        let message = tokio::select! {
            message = messages.try_next() => message?,
            _ = tick.tick(), if !quiet => {
                let sent = sent_bytes.load(Ordering::Relaxed);
                let sent = total_bytes.map_or_else(|| size(sent), |total| progress_bar(sent, total, BAR_CHARS));
                output.progress(&format!("loading {}… {sent}", file.display()));
                continue;
            }
        };
        let Some(message) = message else { return Ok(ExitCode::SUCCESS) };
        if let Some(text) = message.stream {
            output.line(text.trim_end())?;
        }
    }
}

async fn tag(image: &str, name: &str, client: &Client) -> anyhow::Result<ExitCode> {
    let reference: Reference = name.parse().with_context(|| format!("invalid image name {name:?}"))?;
    ensure!(!name.contains('@'), "a tag cannot have a digest: use NAME[:TAG]");
    let repository = reference.familiar_name();
    let tag = reference.tag().unwrap_or_default();
    client.tag_image(image, &repository, tag).await?;
    Ok(ExitCode::SUCCESS)
}

async fn prune(filters: &Filters, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let pruned = client.prune_images(filters).await?;

    for item in pruned.images_deleted.into_iter().flatten() {
        show_removed(item, output)?;
    }
    let bytes = u64::try_from(pruned.space_reclaimed.unwrap_or_default()).unwrap_or_default();
    output.line(&format!("Total reclaimed space: {}", size(bytes)))?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn show_removed(item: ImageDeleteResponseItem, output: &mut Output) -> std::io::Result<()> {
    if let Some(name) = item.untagged {
        output.line(&format!("Untagged: {name}"))?;
    }
    if let Some(digest) = item.deleted {
        output.line(&format!("Deleted: {digest}"))?;
    }
    Ok(())
}

async fn list(no_trunc: bool, args: &ListArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let images = client.images(&args.filter.filters()).await?;
    let rows: Vec<_> = images.iter().flat_map(|image| rows(image, no_trunc)).collect();
    let columns = [
        ("REPOSITORY", "Repository"),
        ("TAG", "Tag"),
        ("IMAGE ID", "ID"),
        ("CREATED", "CreatedSince"),
        ("SIZE", "Size"),
    ];
    args.print(columns, 2, &rows, output)
}

/// Returns one row per tag, or a single row for an untagged image.
fn rows(image: &ImageSummary, no_trunc: bool) -> Vec<[String; 5]> {
    let created = u64::try_from(image.created).ok().filter(|seconds| *seconds > 0);
    let created =
        created.map_or_else(|| "N/A".to_owned(), |seconds| ago(Some(&rfc3339(seconds.saturating_mul(1_000)))));
    let bytes = size(u64::try_from(image.size).unwrap_or_default());
    let id = if no_trunc { image.id.clone() } else { short_id(&image.id) };
    let row = |repository: &str, tag: &str| {
        [repository.to_owned(), tag.to_owned(), id.clone(), created.clone(), bytes.clone()]
    };

    if image.repo_tags.is_empty() {
        let repository = image.repo_digests.first().and_then(|name| Some(name.split_once('@')?.0));
        return vec![row(repository.unwrap_or("<none>"), "<none>")];
    }
    let tags = image.repo_tags.iter().map(|name| name.rsplit_once(':').unwrap_or((name, "<none>")));
    tags.map(|(repository, tag)| row(repository, tag)).collect()
}

async fn remove(names: &[String], force: bool, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut failures = Failures::default();
    for name in names {
        match client.remove_image(name, force).await {
            Ok(items) => {
                for item in items {
                    show_removed(item, output)?;
                }
            }
            Err(error) => failures.add(error, output),
        }
    }
    failures.done()
}
