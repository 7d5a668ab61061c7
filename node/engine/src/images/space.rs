//! Prunes images when the disk fills up.
//!
//! Only images that this node does not need and another node keeps are removed. However full the disk is, an image
//! stays if a container uses it, a service refers to it, it is being fetched, or only this node has it.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use shoal_builder::Cache;
use shoal_cluster::{NodeId, Views};
use shoal_images::{Digest, ImageStore, Pruned, StoreError};
use shoal_sys::error_chain::chain;

use super::{Images, source_order};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The time after a build during which the build cache is kept on a full disk.
const BUILD_CACHE_GRACE: Duration = Duration::from_secs(60 * 60);

/// Checks the disk periodically and prunes images when its usage reaches `high_water_percent`. Never returns.
pub async fn watch(images: Arc<Images>, high_water_percent: u8) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;

        let pruner = Arc::clone(&images);
        let views = images.views.borrow().clone();
        let pruned = tokio::task::spawn_blocking(move || {
            let store = pruner.store();
            let is_full = is_full(store.root(), high_water_percent);
            pruner.partial_blobs.forget(is_full);
            if !is_full {
                return Ok(None);
            }

            prune_build_cache(store);
            prune_unneeded(store, &views, pruner.own).map(Some)
        });

        match pruned.await {
            Ok(Ok(Some(pruned))) => {
                tracing::warn!(bytes = pruned.bytes, high_water_percent, "the disk is filling up: pruned images");
                images.changed();
            }
            Ok(Ok(None)) => {}
            Ok(Err(error)) => tracing::warn!(error = chain(&error), "the disk is filling up, and pruning failed"),
            Err(error) => tracing::warn!(%error, "pruning panicked"),
        }
    }
}

fn prune_build_cache(store: &ImageStore) {
    let cache = Cache::of(store);
    let idle = cache.last_used().and_then(|used| used.elapsed().ok());

    if idle.is_some_and(|idle| idle > BUILD_CACHE_GRACE)
        && let Err(error) = cache.prune()
    {
        tracing::warn!(%error, "cannot prune the build cache");
    }
}

/// Returns the images of all services, including rollback targets. Their tasks may move to this node at any time.
pub fn wanted(views: &Views) -> BTreeSet<Digest> {
    let specs = views.services.iter().flat_map(|service| service.in_use(views.verdict(&service.id)));
    specs.filter_map(|spec| spec.task.image.digest.as_ref()?.parse().ok()).collect()
}

/// Removes the images that no service needs and another node keeps, then removes unreferenced data.
pub(super) fn prune_unneeded(store: &ImageStore, views: &Views, own: NodeId) -> Result<Pruned, StoreError> {
    let wanted = wanted(views);
    for image in store.list() {
        let is_wanted = std::iter::once(&image.digest).chain(&image.indexes).any(|digest| wanted.contains(digest));
        let retaining_nodes = source_order::retaining_nodes(views, &image.digest);
        let has_container = store.is_held(&image.config_digest);
        if !is_wanted && !has_container && !retaining_nodes.is_empty() && !retaining_nodes.contains(&own) {
            store.remove(&image.digest)?;
        }
    }

    // Keep the remaining untagged images too. Each may be the last copy, so only the rule above may remove it.
    let kept = store.list().into_iter().map(|image| image.digest).chain(wanted).collect();
    store.prune(&kept)
}

/// Returns `true` if the disk usage has reached the high-water mark.
pub(super) fn is_full(path: &Path, high_water_percent: u8) -> bool {
    used_percent(path) >= high_water_percent
}

/// Returns the usage of the file system at `path`, or 0 if it cannot be determined.
pub(super) fn used_percent(path: &Path) -> u8 {
    shoal_sys::host::DiskSpace::of(path).map_or(0, |space| space.used_percent)
}
