//! Images as the node sees them: its own store, the peers that have what is missing, and registries.
//!
//! Input: what tasks need, what operators load and pull. Output: unpacked layers, and the list of this node's images
//! in a watch channel, which the core reports to all. A registry is asked only for what no node has, and by one node.

mod fetch;
mod names;
mod partial_blobs;
pub mod prefetch;
mod source_order;
pub mod sources;
pub mod space;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_cluster::intent::model::service::ImageRef;
use shoal_cluster::{NodeId, Views};
use shoal_images::progress::Progress;
use shoal_images::registry::{Login, Registries, RegistryError};
use shoal_images::{Digest, Image, ImageHold, ImageStore, Reference};
use tokio::sync::watch;

pub use sources::ImageSources;

use crate::sys::error_chain::chain;
use crate::transport::Transport;

/// Why an image cannot be used here. The text is shown in `service ps`.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// Nodes that are up have it, but none gave it, and neither did its registry.
    #[error("image {image} is not on this node, no peer gave it ({peers}), and neither did its registry: {registry}")]
    NoSource {
        /// The image's reference.
        image: String,
        /// What the last peer that was asked said.
        peers: String,
        /// What the registry said.
        registry: String,
    },
    /// No node that is up has it, and its registry did not give it.
    #[error("image {image} is {place}, and its registry did not give it: {registry}")]
    Away {
        /// The image's reference.
        image: String,
        /// Where it is, in words.
        place: String,
        /// What the registry said.
        registry: String,
    },
    /// The task names no digest, and the name is not known here.
    #[error("image {0} is not known in this shoal: load it with `shoal image load FILE`")]
    Unknown(String),
    /// The image store failed.
    #[error("{0}")]
    Store(String),
    /// Only workers have an image by this name, and its registry has none or does not answer.
    #[error(
        "image {image} is on {workers} only, and no worker says what a name means ({registry}): load it on a manager, push \
         it to its registry, or name it by its digest, which `shoal image inspect {image}` shows there"
    )]
    AtWorkers {
        /// The image's reference.
        image: String,
        /// The names of the workers.
        workers: String,
        /// What the registry said.
        registry: String,
    },
    /// The registry refused a pull or failed, and no node has the image.
    #[error(transparent)]
    Registry(#[from] RegistryError),
}

/// This node's images and the way to those of others.
pub struct Images {
    own: NodeId,
    store: Arc<ImageStore>,
    /// The way to other nodes, once this one is in a shoal.
    transport: Option<Transport>,
    registries: Registries,
    views: watch::Receiver<Arc<Views>>,
    list: watch::Sender<BTreeSet<String>>,
    fetching: Mutex<HashMap<Digest, Arc<tokio::sync::Mutex<()>>>>,
    partial_blobs: partial_blobs::PartialBlobs,
    registry_answers: Mutex<names::RegistryAnswers>,
}

impl Images {
    /// Makes the images of node `own`; `list` is the channel of [`list_of`], published again by [`Images::changed`].
    pub fn new(
        own: NodeId,
        store: Arc<ImageStore>,
        transport: Option<Transport>,
        registries: Registries,
        views: watch::Receiver<Arc<Views>>,
        list: watch::Sender<BTreeSet<String>>,
    ) -> Self {
        let (fetching, partial_blobs, registry_answers) = Default::default();
        Self { own, store, transport, registries, views, list, fetching, partial_blobs, registry_answers }
    }

    /// Returns the store.
    pub fn store(&self) -> &Arc<ImageStore> {
        &self.store
    }

    /// Returns the way to registries.
    pub fn registries(&self) -> &Registries {
        &self.registries
    }

    /// Publishes the list again, after images came or went.
    pub fn changed(&self) {
        let now = list_of(&self.store);
        self.list.send_if_modified(|last| {
            let differ = *last != now;
            if differ {
                *last = now;
            }
            differ
        });
    }

    /// Returns the digest that a name stands for here or, if here it stands for none, at the managers. What workers
    /// call by that name does not count: they would choose what runs on all nodes.
    pub fn resolve(&self, text: &str) -> Option<Digest> {
        if let Some(digest) = self.store.resolve(text) {
            return Some(digest);
        }
        let reference: Reference = text.parse().ok()?;
        let views = self.views.borrow().clone();
        names::named(&views, &views.images, &reference)
    }

    /// Fetches what a name means at its registry now, from peers as far as they have it; if the registry cannot be
    /// asked, what the managers mean by it. Returns the digest, and whether anything had to be fetched.
    ///
    /// # Errors
    /// [`ImageError`] says who refused. No part of an image is registered.
    pub async fn pull(
        self: &Arc<Self>,
        reference: &Reference,
        login: Option<&Login>,
        progress: &Arc<Progress>,
    ) -> Result<(Digest, bool), ImageError> {
        let digest = match self.registries.resolve(reference, login).await {
            Ok(resolved) => resolved.digest,
            Err(error) => self.resolve(&reference.to_string()).ok_or_else(|| self.unknown(reference, error))?,
        };
        let fetch_lock = self.fetch_lock(digest);
        let _one_at_a_time = fetch_lock.lock().await;
        let is_newer = self.store.image(&digest).is_err();
        if is_newer && !self.is_held(&digest) {
            self.registries.pull(&self.store, &pinned(reference, digest), login, progress).await?;
        } else {
            self.fetch(&digest, &reference.to_string(), progress).await?;
        }
        let (store, name) = (Arc::clone(&self.store), reference.clone());
        blocking(move || store.register(digest, Some(name))).await?;
        self.changed();
        Ok((digest, is_newer))
    }

    /// Returns an image and its unpacked layers, bottom to top, after fetching what is missing.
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
        self.fetch(&digest, reference, &(Arc::new(|_| {}) as Arc<Progress>)).await?;
        let store = Arc::clone(&self.store);
        let image = blocking(move || store.image(&digest)).await?;
        let store = Arc::clone(&self.store);
        let layers = blocking(move || store.unpack(&digest)).await?;
        Ok((image, layers))
    }

    /// Keeps the image of a task from being pruned until what is returned is dropped.
    pub fn hold(&self, image: &ImageRef) -> Option<ImageHold> {
        let digest = image.digest.as_ref().and_then(|digest| digest.parse().ok());
        digest.or_else(|| self.store.resolve(&image.reference)).map(|digest| ImageHold::new(&self.store, digest))
    }

    /// Returns the lock that lets one task at a time fetch and unpack this image.
    fn fetch_lock(&self, digest: Digest) -> Arc<tokio::sync::Mutex<()>> {
        let mut fetching = self.fetching.lock();
        fetching.retain(|_, fetch_lock| Arc::strong_count(fetch_lock) > 1);
        fetching.entry(digest).or_default().clone()
    }

    /// Returns `true` if a task or an operator waits for an image.
    fn is_busy(&self) -> bool {
        let fetching = self.fetching.lock();
        fetching.values().any(|fetch_lock| Arc::strong_count(fetch_lock) > 1)
    }

    /// Returns `true` if another node that is up has the image.
    fn is_held(&self, digest: &Digest) -> bool {
        let views = self.views.borrow();
        source_order::holders(&views.images, digest).iter().any(|node| *node != self.own)
    }

    /// Fetches an image as far as it is not here: from peers, or else from its registry.
    async fn fetch(
        self: &Arc<Self>,
        digest: &Digest,
        reference: &str,
        progress: &Arc<Progress>,
    ) -> Result<(), ImageError> {
        // A fetch that was broken off may have left all blobs, and no image.
        let has_blobs = self.store.image(digest).is_ok();
        if has_blobs && self.store.resolve(&digest.to_string()).is_some() {
            return Ok(());
        }
        if !has_blobs && let Err(peers) = self.fetch_from_peers(*digest, progress).await {
            let image = reference.to_owned();
            let no_source = |registry| match self.away(digest) {
                Some(place) => ImageError::Away { image, place, registry },
                None => ImageError::NoSource { image, peers, registry },
            };
            let name: Reference = match reference.parse() {
                Ok(name) => pinned(&name, *digest),
                Err(error) => return Err(no_source(chain(&error))),
            };
            let pulled = self.registries.pull(&self.store, &name, None, progress).await;
            pulled.map_err(|error| no_source(chain(&error)))?;
        }
        // An image that was named by its digest alone has no tag, and is not the latest.
        let name = reference.parse::<Reference>().ok().filter(|name| name.to_string() == reference);
        let name = name.filter(|_| self.store.resolve(reference).is_none());
        let (store, digest) = (Arc::clone(&self.store), *digest);
        blocking(move || store.register(digest, name)).await?;
        tracing::info!(image = reference, %digest, "fetched an image");
        self.changed();
        Ok(())
    }
}

/// Returns the repository of a name with this digest, and no tag: a task's image does not move names.
fn pinned(reference: &Reference, digest: Digest) -> Reference {
    format!("{}@{digest}", reference.familiar_name()).parse().unwrap_or_else(|_| reference.clone())
}

/// Runs a call of the store, which blocks, where that is allowed.
async fn blocking<T, E>(call: impl FnOnce() -> Result<T, E> + Send + 'static) -> Result<T, ImageError>
where
    T: Send + 'static,
    E: std::error::Error + Send + 'static,
{
    let done = tokio::task::spawn_blocking(call).await;
    done.map_err(|error| ImageError::Store(error.to_string()))?.map_err(|error| ImageError::Store(chain(&error)))
}

/// Returns all images of a store: `reference@digest` for each name, `digest` for those without, both also by the
/// digest of an index that leads to the image.
pub fn list_of(store: &ImageStore) -> BTreeSet<String> {
    let mut list = BTreeSet::new();
    for image in store.list() {
        for digest in std::iter::once(&image.digest).chain(&image.indexes) {
            let tagged = image.references.iter().filter(|reference| reference.digest().is_none());
            let names: Vec<String> = tagged.map(|reference| format!("{reference}@{digest}")).collect();
            if names.is_empty() {
                list.insert(digest.to_string());
            }
            list.extend(names);
        }
    }
    list
}
