//! Records and looks up the newest image of each tag. See `docs/internals/storage.md#image-tags`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::intent::model::image_tag::ImageTag;
use shoal_cluster::{Command, NodeId, Views};
use shoal_images::{Digest, Reference};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::names::{named, names_of};
use super::{ImageError, Images, blocking};
use crate::driver::commands::{self, ApplyError, CommandRequest};

/// How long a node that has just started waits for the tags that changed while it was down.
const CATCH_UP_MAX: Duration = Duration::from_secs(10);
/// How long to wait for a node to report an image whose tag has already arrived.
const REPORT_MAX: Duration = Duration::from_secs(2);

/// Writes the records of tags.
#[derive(Clone, Debug)]
pub struct TagWriter {
    pub own: NodeId,
    pub views: watch::Receiver<Arc<Views>>,
    pub commands: mpsc::Sender<CommandRequest>,
}

impl TagWriter {
    /// Makes an image the newest one with this name. Does nothing on a worker.
    pub async fn record(&self, reference: &Reference, digest: Digest) -> Result<(), ImageError> {
        self.write(reference, digest, None).await
    }

    async fn write(
        &self,
        reference: &Reference,
        digest: Digest,
        in_registry: Option<Digest>,
    ) -> Result<(), ImageError> {
        // A write wins over every write that its node knows, whatever the clocks say.
        let views = caught_up(&self.views).await;
        if reference.digest().is_some() || !views.is_manager(&self.own) {
            return Ok(());
        }

        let tag = ImageTag {
            reference: reference.to_string(),
            digest: digest.to_string(),
            in_registry: in_registry.map(|digest| digest.to_string()),
        };
        match commands::apply(&self.commands, Command::TagImage(tag)).await {
            // A node that is not in a cluster has no driver.
            Ok(_) | Err(ApplyError::Stopping) => Ok(()),
            Err(error) => Err(ImageError::NotRecorded { image: reference.to_string(), reason: error.to_string() }),
        }
    }
}

/// Returns the views once this node has caught up with the cluster, or after a timeout.
pub(super) async fn caught_up(views: &watch::Receiver<Arc<Views>>) -> Arc<Views> {
    let mut views = views.clone();
    let _ = timeout(CATCH_UP_MAX, views.wait_for(|views| views.settled)).await;
    views.borrow().clone()
}

/// The record of a tag.
#[derive(Clone, Copy, Debug)]
pub(super) struct Newest {
    pub(super) digest: Digest,
    pub(super) in_registry: Option<Digest>,
    author: NodeId,
}

impl Images {
    /// Returns the record of a tag. A record no longer applies once the tag has been removed from all managers.
    pub(super) fn newest(&self, reference: &Reference) -> Option<Newest> {
        let views = self.views.borrow().clone();
        let recorded = views.image_tags.get(&reference.to_string())?;

        // After a restart, this node has no report of the nodes that are down.
        let is_author_away = views.is_manager(&recorded.author) && !is_up(&views, &recorded.author);
        let exists = is_author_away
            || self.by_name(&views, reference).is_some()
            || named(&views, &views.images_away, reference).is_some();

        exists.then_some(Newest {
            digest: recorded.tag.digest.parse().ok()?,
            in_registry: recorded.tag.in_registry.as_ref().and_then(|digest| digest.parse().ok()),
            author: recorded.author,
        })
    }

    /// Waits until the views are recent enough to resolve a tag. A record can arrive before the report of its image.
    pub(super) async fn await_tag(&self, reference: &Reference) {
        let views = caught_up(&self.views).await;
        let Some(recorded) = views.image_tags.get(&reference.to_string()) else { return };

        let is_reported = |views: &Arc<Views>| views.images.keys().any(|image| image.ends_with(&recorded.tag.digest));
        if recorded.author != self.own && is_up(&views, &recorded.author) {
            let _ = timeout(REPORT_MAX, self.views.clone().wait_for(is_reported)).await;
        }
    }

    /// Returns an error if the newest image of a tag is unavailable and the name still refers to an older image.
    pub(super) fn check_newest(&self, reference: &Reference) -> Result<(), ImageError> {
        let Some(newest) = self.newest(reference) else { return Ok(()) };
        let Some(place) = self.describe_unavailable(&newest.digest) else { return Ok(()) };

        let views = self.views.borrow().clone();
        let Some(older) = self.by_name(&views, reference) else { return Ok(()) };
        let author = Some(names_of(&views, [&newest.author])).filter(|name| !name.is_empty());
        let author = author.unwrap_or_else(|| newest.author.to_string());
        Err(ImageError::Outdated { image: reference.to_string(), author, place, older })
    }

    /// Returns a warning if the managers have different images under a name and no record says which is the newest.
    pub(super) fn describe_ambiguous(&self, reference: &Reference, used: Digest) -> Option<String> {
        let views = self.views.borrow().clone();
        let prefix = format!("{reference}@");
        let managers_with = |wanted: bool| -> BTreeSet<&NodeId> {
            let images = views.images.iter().chain(&views.images_away).filter(|(image, _)| {
                image.strip_prefix(&prefix).is_some_and(|digest| (digest == used.to_string()) == wanted)
            });
            images.flat_map(|(_, nodes)| nodes).filter(|node| views.is_manager(node)).collect()
        };

        // A node lists a multi-platform image under several digests.
        let others = &managers_with(false) - &managers_with(true);
        (!others.is_empty() && self.newest(reference).is_none()).then(|| {
            format!(
                "a different image named {reference} is on {}, and it may be newer: run `shoal image load` or \
                 `shoal image pull` on this node to be sure",
                names_of(&views, others)
            )
        })
    }

    /// Records the registry's digest for a name if it has changed, so that all managers can fall back to it.
    pub(super) async fn record_answer(&self, reference: &Reference, known: Digest, answer: Digest) {
        let in_registry = (answer != known).then_some(answer);
        if let Some(writer) = &self.tag_writer
            && self.newest(reference).and_then(|newest| newest.in_registry) != in_registry
            && let Err(error) = writer.write(reference, known, in_registry).await
        {
            tracing::warn!(%error, "cannot record the answer of a registry");
        }
    }

    /// Moves a manager's own tag to an image that it has fetched, if that image is the newest one with the name.
    pub(super) async fn follow_tag(&self, reference: &str, digest: Digest) -> Result<(), ImageError> {
        let Ok(name) = reference.parse::<Reference>() else { return Ok(()) };
        let is_newest = self.newest(&name).is_some_and(|newest| newest.digest == digest);
        let is_manager = self.views.borrow().is_manager(&self.own);
        let current = self.store.resolve(&name.to_string());

        if is_newest && is_manager && current.is_some() && current != self.store.resolve(&digest.to_string()) {
            let store = Arc::clone(&self.store);
            blocking(move || store.tag(&digest, name)).await?;
            self.changed();
        }
        Ok(())
    }

    /// Resolves a name by the tags on this node and on the managers that are up, without the record.
    fn by_name(&self, views: &Views, reference: &Reference) -> Option<Digest> {
        self.store.resolve(&reference.to_string()).or_else(|| named(views, &views.images, reference))
    }
}

fn is_up(views: &Views, node: &NodeId) -> bool {
    views.member(node).is_some_and(|member| member.state.is_up())
}
