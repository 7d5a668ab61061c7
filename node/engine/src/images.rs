//! Provides images to this node's tasks from the local store, from peers or from registries.
//!
//! An image is pulled from its registry only if no node has it, and then by only one node. The list of local images is
//! published in a watch channel, and the core reports it to all nodes.

mod architecture;
pub mod copies;
mod fetch;
mod held;
mod list;
mod names;
mod partial_blobs;
pub mod prefetch;
mod pulls;
pub mod retention;
mod source_order;
pub mod sources;
pub mod space;
mod tags;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_cluster::intent::model::image_tag::Origin;
use shoal_cluster::intent::model::service::ImageRef;
use shoal_cluster::{NodeId, Views};
use shoal_images::progress::Progress;
use shoal_images::registry::{Login, Registries, RegistryError};
use shoal_images::{Digest, Image, ImageHold, ImageStore, Reference};
use tokio::sync::watch;

pub use held::{HeldImage, hold_for_container};
pub use list::list_of;
pub use sources::ImageSources;
use sources::Pulled;
pub use tags::TagWriter;

use shoal_mesh::transport::Transport;
use shoal_sys::error_chain::chain;

/// The reason why an image is unavailable on this node. The message is shown by `service ps`.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// Live nodes have the image, but fetching failed both from them and from the registry.
    #[error("cannot fetch image {image} from other nodes ({peers}) or from its registry: {registry}")]
    NoSource {
        image: String,
        /// The error from the last peer that was tried.
        peers: String,
        /// The error from the registry.
        registry: String,
    },
    /// No live node has the image, and pulling it from the registry failed.
    #[error("image {image} is {place}, and pulling it from its registry failed: {registry}")]
    Away {
        image: String,
        /// A phrase that describes which nodes have the image.
        place: String,
        /// The error from the registry.
        registry: String,
    },
    /// No live node has the newest image with this name, but an older image is available.
    #[error(
        "the newest image {image} was loaded, pulled or tagged on {author}, and it is {place}: start a node that has \
         it, or run `shoal image load` here. To use the older image, specify {image}@{older}"
    )]
    Outdated {
        image: String,
        /// The name of the node that recorded the tag.
        author: String,
        /// A phrase that describes which nodes have the image.
        place: String,
        older: Digest,
    },
    /// The managers have different images under a name, and no record says which is the newest.
    #[error(
        "a different image named {image} is on {others}, and it may be newer: run `shoal image tag {image} {image}` on \
         the manager that has the right image"
    )]
    Ambiguous { image: String, others: String },
    /// The registry's image differs from the cluster's, and no record says where the cluster's image came from.
    #[error(
        "the cluster and the registry have different images named {0}, and the cluster's image may have been built or \
         loaded here: run `shoal image pull {0}` to use the registry's image, or run `shoal image tag {0} {0}` on a \
         manager that has the cluster's image to keep it"
    )]
    UnknownOrigin(String),
    /// The name follows a registry that denies access.
    #[error(
        "cannot look up the current image {image}: {registry}. To use the image in the cluster, pass \
         --no-resolve-image, or `--resolve-image never` for a stack"
    )]
    Refused { image: String, registry: String },
    /// The task specifies no digest, and the name cannot be resolved.
    #[error("image {0} is not known in this cluster: load it with `shoal image load FILE`")]
    Unknown(String),
    /// The image has its tag on this node, but other managers may resolve the tag to an older image.
    #[error("cannot record the tag {image} for the other managers ({reason}): run the command again")]
    NotRecorded { image: String, reason: String },
    /// The image store failed.
    #[error("{0}")]
    Store(String),
    /// Only workers have an image with this name, and the registry does not have it or cannot be reached.
    #[error(
        "image {image} is on {workers} only, and workers are not trusted to resolve image names ({registry}): load it \
         on a manager, push it to its registry, or use the digest that `shoal image inspect {image}` shows there"
    )]
    AtWorkers {
        image: String,
        /// The names of the workers.
        workers: String,
        /// The error from the registry.
        registry: String,
    },
    /// The registry returned an error, and no node has the image.
    #[error(transparent)]
    Registry(#[from] RegistryError),
}

/// This node's image store, with access to peers and registries.
pub struct Images {
    own: NodeId,
    store: Arc<ImageStore>,
    /// `None` while the node is not in a cluster.
    transport: Option<Transport>,
    registries: Registries,
    views: watch::Receiver<Arc<Views>>,
    /// The lock keeps concurrent updates from publishing an older list last.
    list: Mutex<watch::Sender<BTreeSet<String>>>,
    fetching: Mutex<HashMap<Digest, Arc<tokio::sync::Mutex<()>>>>,
    partial_blobs: partial_blobs::PartialBlobs,
    pulls: pulls::Pulls,
    unresponsive: Mutex<names::Unresponsive>,
    /// `None` while the node is not in a cluster.
    tag_writer: Option<TagWriter>,
}

impl Images {
    /// Creates the image manager of node `own`. [`Images::changed`] publishes the result of [`list_of`] to `list`.
    pub fn new(
        own: NodeId,
        store: Arc<ImageStore>,
        transport: Option<Transport>,
        registries: Registries,
        views: watch::Receiver<Arc<Views>>,
        list: watch::Sender<BTreeSet<String>>,
    ) -> Self {
        Self {
            own,
            store,
            transport,
            registries,
            views,
            list: Mutex::new(list),
            fetching: Mutex::default(),
            partial_blobs: partial_blobs::PartialBlobs::default(),
            pulls: pulls::Pulls::default(),
            unresponsive: Mutex::default(),
            tag_writer: None,
        }
    }

    /// Lets this node record the tags that it pulls or resolves at a registry.
    #[must_use]
    pub fn with_tag_writer(self, writer: TagWriter) -> Self {
        Self { tag_writer: Some(writer), ..self }
    }

    pub fn store(&self) -> &Arc<ImageStore> {
        &self.store
    }

    pub fn registries(&self) -> &Registries {
        &self.registries
    }

    /// Publishes the image list. Call this after adding or removing images.
    pub fn changed(&self) {
        let list = self.list.lock();
        let views = self.views.borrow().clone();
        let now = list_of(&self.store, &views);
        list.send_if_modified(|last| {
            let differ = *last != now;
            if differ {
                *last = now;
            }
            differ
        });
    }

    /// Resolves a name to its newest image. Without a record of the tag, this uses the local store, or else the images
    /// of the managers.
    ///
    /// Names on workers are ignored, because otherwise a worker could choose what runs on all nodes.
    pub fn resolve(&self, text: &str) -> Option<Digest> {
        let reference = text.parse::<Reference>().ok();
        let newest = reference.as_ref().and_then(|reference| self.newest(reference));
        if let Some(digest) = newest.map(|newest| newest.digest).or_else(|| self.store.resolve(text)) {
            return Some(digest);
        }

        let reference = reference?;
        let views = self.views.borrow().clone();
        names::named(&views, &views.images, &reference)
    }

    /// Pulls the image that the registry currently has under a name, fetching it from peers if they have it.
    ///
    /// # Errors
    /// Fails if the name cannot be resolved or no source provides the image. A partial image is never registered.
    #[tracing::instrument(level = "debug", name = "pull", skip_all, fields(image = %reference))]
    pub async fn pull(
        self: &Arc<Self>,
        reference: &Reference,
        login: Option<&Login>,
        progress: &Arc<Progress>,
    ) -> Result<Pulled, ImageError> {
        let resolved = self.registries.resolve(reference, login).await;
        let is_from_registry = resolved.is_ok();
        let (digest, warning) = match resolved {
            Ok(resolved) => (resolved.digest, None),
            Err(error) => self.resolve_for_copy(reference, login, error).await?,
        };

        let _held = ImageHold::new(&self.store, digest);
        let fetch_lock = self.fetch_lock(digest);
        let _one_at_a_time = fetch_lock.lock().await;
        let is_newer = self.store.image(&digest).is_err();
        tracing::debug!(%digest, is_from_registry, is_newer, "resolved the name");
        if is_newer && !self.is_on_peer(&digest) {
            self.pull_or_wait(&pinned(reference, digest), digest, login, progress).await?;
        } else {
            self.fetch(&digest, &reference.to_string(), login, progress).await?;
        }

        let store = Arc::clone(&self.store);
        let name = reference.clone();
        blocking(move || store.register(digest, Some(name))).await?;
        self.changed();

        // A copy from another node is no newer than the record that led to it.
        if let Some(writer) = self.tag_writer.as_ref().filter(|_| is_from_registry) {
            writer.record(reference, digest, Origin::Registry).await?;
        }
        Ok(Pulled { digest, is_newer, warning })
    }

    /// Fetches and unpacks an image if needed. Returns the image and its layer directories, bottom layer first.
    #[tracing::instrument(level = "debug", name = "pull", skip_all, fields(image = %reference))]
    pub async fn ensure(
        self: &Arc<Self>,
        reference: &str,
        digest: Option<&str>,
    ) -> Result<(Image, Vec<PathBuf>), ImageError> {
        let pinned = digest.and_then(|digest| digest.parse().ok());
        let digest =
            pinned.or_else(|| self.resolve(reference)).ok_or_else(|| ImageError::Unknown(reference.to_owned()))?;

        let fetch_lock = self.fetch_lock(digest);
        let _one_at_a_time = fetch_lock.lock().await;
        self.fetch(&digest, reference, None, &(Arc::new(|_| {}) as Arc<Progress>)).await?;
        if let Err(error) = self.follow_tag(reference, digest).await {
            tracing::warn!(image = reference, %error, "cannot move a tag to the newest image");
        }

        let store = Arc::clone(&self.store);
        let image = blocking(move || store.image(&digest)).await?;
        let store = Arc::clone(&self.store);
        let layers = blocking(move || store.unpack(&digest)).await?;
        tracing::debug!(%digest, layers = layers.len(), "the image is unpacked");
        Ok((image, layers))
    }

    /// Protects a task's image from pruning until the returned guard is dropped.
    pub fn hold(&self, image: &ImageRef) -> Option<ImageHold> {
        let digest = image.digest.as_ref().and_then(|digest| digest.parse().ok());
        digest.or_else(|| self.store.resolve(&image.reference)).map(|digest| ImageHold::new(&self.store, digest))
    }

    /// Returns the lock that serializes fetching and unpacking of this image.
    fn fetch_lock(&self, digest: Digest) -> Arc<tokio::sync::Mutex<()>> {
        let mut fetching = self.fetching.lock();
        fetching.retain(|_, fetch_lock| Arc::strong_count(fetch_lock) > 1);
        fetching.entry(digest).or_default().clone()
    }

    /// Returns `true` if a task or a user is waiting for an image.
    fn is_busy(&self) -> bool {
        let fetching = self.fetching.lock();
        fetching.values().any(|fetch_lock| Arc::strong_count(fetch_lock) > 1)
    }

    /// Returns `true` if another live node has the image.
    fn is_on_peer(&self, digest: &Digest) -> bool {
        let views = self.views.borrow();
        source_order::holders(&views.images, digest).iter().any(|node| *node != self.own)
    }

    /// Fetches the missing parts of an image from peers, or else from its registry, and registers the image.
    async fn fetch(
        self: &Arc<Self>,
        digest: &Digest,
        reference: &str,
        login: Option<&Login>,
        progress: &Arc<Progress>,
    ) -> Result<(), ImageError> {
        // An interrupted fetch may have stored all blobs without registering the image.
        let has_blobs = self.store.image(digest).is_ok();
        if has_blobs && self.store.resolve(&digest.to_string()).is_some() {
            return Ok(());
        }

        if !has_blobs && let Err(peers) = self.fetch_from_peers(*digest, progress).await {
            tracing::debug!(reason = peers, "no peer has provided the image");
            let image = reference.to_owned();
            let no_source = |registry| match self.describe_unavailable(digest) {
                Some(place) => ImageError::Away { image, place, registry },
                None => ImageError::NoSource { image, peers, registry },
            };
            let name: Reference = match reference.parse() {
                Ok(name) => pinned(&name, *digest),
                Err(error) => return Err(no_source(chain(&error))),
            };
            let pulled = self.pull_or_wait(&name, *digest, login, progress).await;
            pulled.map_err(|error| no_source(chain(&error)))?;
        }

        self.register_fetched(*digest, Some(reference)).await
    }

    /// Registers a fetched image. It gets the name only if no local image has that name.
    async fn register_fetched(&self, digest: Digest, reference: Option<&str>) -> Result<(), ImageError> {
        // Only register a name that is spelled out in full. A reference by digest must not become `:latest`.
        let unused = reference.filter(|text| self.store.resolve(text).is_none());
        let name = unused.and_then(|text| text.parse::<Reference>().ok().filter(|name| name.to_string() == text));

        let store = Arc::clone(&self.store);
        blocking(move || store.register(digest, name)).await?;
        tracing::info!(image = reference, %digest, "fetched an image");
        self.changed();
        Ok(())
    }
}

/// Removes the remains of interrupted builds in the background. Call this when the daemon starts.
pub fn clean_up_builds(store: &ImageStore) {
    let cache = shoal_builder::Cache::of(store);
    tokio::task::spawn_blocking(move || cache.clean_up());
}

/// Returns `repository@digest` without a tag, so that pulling a task's image never moves a tag.
fn pinned(reference: &Reference, digest: Digest) -> Reference {
    format!("{}@{digest}", reference.familiar_name()).parse().unwrap_or_else(|_| reference.clone())
}

/// Runs a blocking call to the store on the blocking thread pool.
async fn blocking<T, E>(call: impl FnOnce() -> Result<T, E> + Send + 'static) -> Result<T, ImageError>
where
    T: Send + 'static,
    E: std::error::Error + Send + 'static,
{
    let done = tokio::task::spawn_blocking(call).await;
    done.map_err(|error| ImageError::Store(error.to_string()))?.map_err(|error| ImageError::Store(chain(&error)))
}
