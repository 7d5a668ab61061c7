//! Saves and restores the images of services as an archive of blobs.
//!
//! The format of `docker save` drops multi-platform indexes, whose digests services refer to.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use shoal_cluster::Views;
use shoal_cluster::intent::model::image_tag::Origin;
use shoal_cluster::intent::model::service::ImageRef;
use shoal_engine::images::TagWriter;
use shoal_images::{Digest, ImageHold, ImageStore, Reference};
use tokio_util::io::{ReaderStream, StreamReader, SyncIoBridge};

use super::BackupAccess;
use super::restic::Archive;
use crate::describe::names::image_text;

const BUFFER_BYTES: usize = 1 << 20;
const FOLDER: &str = "blobs/sha256/";

/// An image whose blobs are in the archive.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SavedImage {
    pub(super) digest: Digest,
    /// The tag, unless it referred to another image at the time of the backup.
    tag: Option<String>,
    #[serde(default)]
    origin: Origin,
}

pub(super) struct Collected {
    pub(super) images: Vec<SavedImage>,
    pub(super) archive: Archive,
    /// The images that neither this node nor a registry can provide.
    pub(super) omissions: Vec<String>,
}

/// Fetches images from the other nodes, and starts to archive them.
///
/// Images from registries are included, because a registry can delete them, and nodes do not store its credentials.
pub(super) async fn collect(node: &BackupAccess, views: &Views, used: Vec<ImageRef>) -> Collected {
    let used: BTreeMap<String, ImageRef> = used.into_iter().map(|image| (image_text(&image), image)).collect();
    let mut images = Vec::new();
    let mut holds = Vec::new();
    let mut omissions = Vec::new();

    for (text, image) in used {
        let recorded = views.image_tags.get(&image.reference);
        let origin = recorded.map_or_default(|recorded| recorded.tag.origin());
        let tagged = recorded.and_then(|recorded| recorded.tag.digest.parse().ok());
        let pinned = image.digest.as_ref().and_then(|digest| digest.parse().ok());
        let Some(digest) = pinned.or(tagged).or_else(|| node.images.resolve(&image.reference)) else { continue };
        holds.push(ImageHold::new(&node.images, digest));

        match node.sources.copy(digest).await {
            Ok(()) => {
                let tag = tagged.is_none_or(|tagged| tagged == digest).then_some(image.reference);
                images.push(SavedImage { digest, tag, origin });
            }
            Err(error) => {
                if may_be_on_a_node(views, digest) && !is_in_registry(node, &text).await {
                    omissions.push(format!("image {} ({error})", image.reference));
                }
            }
        }
    }

    let store = Arc::clone(&node.images);
    let saved = images.clone();
    let (reader, writer) = tokio::io::duplex(BUFFER_BYTES);
    let written = tokio::task::spawn_blocking(move || {
        let _held = holds;
        write(&store, &saved, io::BufWriter::with_capacity(BUFFER_BYTES, SyncIoBridge::new(writer)))
    });
    let end = futures::stream::once(async { written.await?.map(|()| Bytes::new()).map_err(io::Error::other) });
    Collected { images, archive: ReaderStream::with_capacity(reader, BUFFER_BYTES).chain(end).boxed(), omissions }
}

/// Adds the images to this node's store. A tag that the cluster already has keeps its image.
pub(super) async fn restore(node: &BackupAccess, images: &[SavedImage], archive: Archive) -> anyhow::Result<()> {
    let _held: Vec<ImageHold> = images.iter().map(|image| ImageHold::new(&node.images, image.digest)).collect();
    let store = Arc::clone(&node.images);
    let reader = SyncIoBridge::new(StreamReader::new(archive));
    tokio::task::spawn_blocking(move || read(&store, reader)).await??;

    let cluster = node.cluster();
    let tags = TagWriter { own: cluster.about.id, views: cluster.views.clone(), commands: cluster.commands.clone() };
    for image in images {
        let unused = image.tag.as_ref().filter(|tag| {
            cluster.views().image_tags.get(tag).is_none_or(|known| known.tag.digest == image.digest.to_string())
        });
        // A reference by digest must not become `:latest`.
        let name = unused.and_then(|tag| tag.parse::<Reference>().ok().filter(|name| name.to_string() == *tag));

        tokio::task::block_in_place(|| node.images.register(image.digest, name.clone()))?;
        node.images_changed.notify_one();
        if let Some(name) = name
            && cluster.views().image_tags.get(&name.to_string()).is_none()
        {
            tags.record(&name, image.digest, image.origin).await?;
        }
    }
    Ok(())
}

/// After a restart, this node has no report of the nodes that are down.
fn may_be_on_a_node(views: &Views, digest: Digest) -> bool {
    let digest = digest.to_string();
    views.images.keys().chain(views.images_away.keys()).any(|image| image.ends_with(&digest))
        || views.listed().any(|member| !member.state.is_up() && !views.removed.contains_key(&member.id))
}

async fn is_in_registry(node: &BackupAccess, image: &str) -> bool {
    let Ok(reference) = image.parse::<Reference>() else { return false };
    node.sources.registries().resolve(&reference, None).await.is_ok()
}

fn write(store: &ImageStore, images: &[SavedImage], output: impl Write) -> anyhow::Result<()> {
    let mut archive = tar::Builder::new(output);
    let mut written = BTreeSet::new();
    for saved in images {
        let image = store.image(&saved.digest)?;
        let layers = image.layers.iter().map(|layer| layer.blob.digest);

        // A hold protects a blob from pruning only after the documents that lead to it have been restored.
        for digest in [saved.digest, image.digest, image.config_digest].into_iter().chain(layers) {
            if written.insert(digest) {
                let (blob, bytes) = store.open_blob(&digest).with_context(|| format!("cannot read blob {digest}"))?;
                let mut header = tar::Header::new_gnu();
                header.set_mode(0o644);
                header.set_size(bytes);
                archive.append_data(&mut header, format!("{FOLDER}{}", digest.hex()), blob)?;
            }
        }
    }
    Ok(archive.into_inner()?.flush()?)
}

/// Stores the blobs of an archive. The store verifies their digests.
fn read(store: &ImageStore, input: impl Read) -> anyhow::Result<()> {
    for entry in tar::Archive::new(input).entries()?.raw(true) {
        let mut entry = entry?;
        let digest: Digest = String::from_utf8_lossy(&entry.path_bytes()).replace(FOLDER, "sha256:").parse()?;
        if !store.contains_blob(&digest) {
            let mut blob = store.writer(digest, entry.size())?;
            io::copy(&mut entry, &mut blob)?;
            blob.commit()?;
        }
    }
    Ok(())
}
