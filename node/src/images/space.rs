//! Disk space: when the disk fills up, images are pruned that this node does not need and others have.
//!
//! Input: how full the disk is, the views. Output: a pruned store. What a task runs, what a service wants, what is
//! being fetched, and what only this node has stays, however full the disk is.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::{NodeId, Views};
use shoal_images::{Digest, ImageStore, Pruned, StoreError};

use super::{Images, source_order};
use crate::sys::error_chain::chain;

/// Time between two looks at the disk.
const LOOK_INTERVAL: Duration = Duration::from_secs(60);

/// Looks at the disk from time to time, for ever, and prunes when it is fuller than `high_water_percent`.
pub async fn watch(images: Arc<Images>, high_water_percent: u8) {
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let (images_then, views) = (Arc::clone(&images), images.views.borrow().clone());
        let looked = tokio::task::spawn_blocking(move || {
            let store = images_then.store();
            let is_full = is_full(store.root(), high_water_percent);
            images_then.partial_blobs.forget(is_full);
            if is_full { prune_unneeded(store, &views, images_then.own).map(Some) } else { Ok(None) }
        });
        match looked.await {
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

/// Returns the images of all services, also those that they may roll back to: their tasks may come here at any time.
pub fn wanted(views: &Views) -> BTreeSet<Digest> {
    let specs = views.services.iter().flat_map(|service| service.in_use(views.verdict(&service.id)));
    specs.filter_map(|spec| spec.task.image.digest.as_ref()?.parse().ok()).collect()
}

/// Removes images that no service wants and that another node keeps, then what nothing refers to.
pub(super) fn prune_unneeded(store: &ImageStore, views: &Views, own: NodeId) -> Result<Pruned, StoreError> {
    let wanted = wanted(views);
    for image in store.list() {
        let is_wanted = std::iter::once(&image.digest).chain(&image.indexes).any(|digest| wanted.contains(digest));
        let socket_holders = source_order::socket_holders(views, &image.digest);
        if !is_wanted && !socket_holders.is_empty() && !socket_holders.contains(&own) {
            store.remove(&image.digest)?;
        }
    }
    // Images without a name may be all that is left of one; they go only by the rule above.
    let kept = store.list().into_iter().map(|image| image.digest).chain(wanted).collect();
    store.prune(&kept)
}

/// Returns `true` if the disk is fuller than it should be.
pub(super) fn is_full(path: &Path, high_water_percent: u8) -> bool {
    used_percent(path) >= high_water_percent
}

/// Returns how full the file system at `path` is; 0 if that cannot be found out.
pub(super) fn used_percent(path: &Path) -> u8 {
    crate::sys::host::DiskSpace::of(path).map_or(0, |space| space.used_percent)
}
