//! Records and looks up the newest image of each tag. See `docs/internals/storage.md#image-tags`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::intent::model::image_tag::{ImageTag, Origin};
use shoal_cluster::{Command, NodeId, Views};
use shoal_images::progress::Progress;
use shoal_images::{Digest, ImageHold, Reference};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::names::{in_services, named, names_of};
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
    pub async fn record(&self, reference: &Reference, digest: Digest, origin: Origin) -> Result<(), ImageError> {
        self.write(reference, ImageTag::new(reference.to_string(), digest.to_string(), origin)).await
    }

    /// Lets a tag follow its registry after a push, unless the cluster has a newer image than the pushed one.
    pub async fn record_push(&self, reference: &Reference, digest: Digest) -> Result<(), ImageError> {
        let views = caught_up(&self.views).await;
        let recorded = views.image_tags.get(&reference.to_string());
        if recorded.is_some_and(|recorded| recorded.tag.digest != digest.to_string()) {
            return Ok(());
        }
        self.record(reference, digest, Origin::Registry).await
    }

    async fn write(&self, reference: &Reference, tag: ImageTag) -> Result<(), ImageError> {
        // A write wins over every write that its node knows, whatever the clocks say.
        let views = caught_up(&self.views).await;
        if reference.digest().is_some() || !views.is_manager(&self.own) {
            return Ok(());
        }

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
    origin: Origin,
    author: NodeId,
}

impl Images {
    /// Returns the record of a tag. A record no longer applies once the tag has been removed from all managers, unless
    /// it protects a service's image from the registry.
    pub(super) fn newest(&self, reference: &Reference) -> Option<Newest> {
        let views = self.views.borrow().clone();
        let recorded = views.image_tags.get(&reference.to_string())?;

        let digest = recorded.tag.digest.parse().ok()?;
        let origin = recorded.tag.origin();

        // After a restart, this node has no report of the nodes that are down.
        let is_author_away = views.is_manager(&recorded.author) && !is_up(&views, &recorded.author);
        let exists = is_author_away
            || self.by_name(&views, reference).is_some()
            || named(&views, &views.images_away, reference).is_some()
            || (origin == Origin::Cluster && in_services(&views, reference).any(|used| used == digest));

        exists.then_some(Newest {
            digest,
            origin,
            in_registry: recorded.tag.in_registry.as_ref().and_then(|digest| digest.parse().ok()),
            author: recorded.author,
        })
    }

    /// Returns where the image with this name came from.
    pub(super) fn origin(&self, reference: &Reference) -> Origin {
        self.newest(reference).map_or_default(|newest| newest.origin)
    }

    /// Gives this node the cluster's own image with this name, if there is one. A worker keeps its own tags.
    pub(super) async fn fetch_own(self: &Arc<Self>, reference: &Reference) -> Result<(), ImageError> {
        self.await_tag(reference).await;
        let Some(Newest { digest, origin: Origin::Cluster, .. }) = self.newest(reference) else { return Ok(()) };

        let name = reference.to_string();
        let is_manager = self.views.borrow().is_manager(&self.own);
        let current = self.store.resolve(&name);
        if current.is_some() && (!is_manager || current == self.store.resolve(&digest.to_string())) {
            return Ok(());
        }
        self.check_newest(reference)?;

        let _held = ImageHold::new(&self.store, digest);
        let fetch_lock = self.fetch_lock(digest);
        let _one_at_a_time = fetch_lock.lock().await;
        self.fetch(&digest, &name, None, &(Arc::new(|_| {}) as Arc<Progress>)).await?;

        let store = Arc::clone(&self.store);
        let reference = reference.clone();
        blocking(move || store.tag(&digest, reference)).await?;
        self.changed();
        Ok(())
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

    /// Returns an error if the managers have different images under a name and no record says which is the newest.
    pub(super) fn check_unambiguous(&self, reference: &Reference, used: Digest) -> Result<(), ImageError> {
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
        if others.is_empty() || reference.digest().is_some() || self.newest(reference).is_some() {
            return Ok(());
        }
        Err(ImageError::Ambiguous { image: reference.to_string(), others: names_of(&views, others) })
    }

    /// Records that a name follows its registry, and the registry's digest, so that all managers can fall back to it.
    pub(super) async fn record_answer(&self, reference: &Reference, known: Digest, answer: Digest) {
        let tag = ImageTag {
            reference: reference.to_string(),
            digest: known.to_string(),
            in_registry: Some(answer.to_string()),
        };
        let is_recorded = self.views.borrow().image_tags.get(&tag.reference).is_some_and(|last| last.tag == tag);

        // The name may have been given to another image while the registry was answering.
        if let Some(writer) = &self.tag_writer
            && !is_recorded
            && self.origin(reference) != Origin::Cluster
            && let Err(error) = writer.write(reference, tag).await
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
