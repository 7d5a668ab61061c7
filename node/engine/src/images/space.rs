//! Removes the images that [`super::retention`] does not keep, and the build cache of a full disk.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_builder::Cache;
use shoal_cluster::knowledge::Step;
use shoal_cluster::limits::IMAGES_PER_NODE_MAX;
use shoal_cluster::{NodeId, Views};
use shoal_images::{ImageStore, Pruned, Registered, StoreError};
use shoal_sys::error_chain::chain;
use shoal_sys::host::DiskSpace;

use super::Images;
use super::retention::{Need, Needs};

/// The time between two checks while services change, and while they do not.
const BUSY_INTERVAL: Duration = Duration::from_secs(3);
const IDLE_INTERVAL: Duration = Duration::from_mins(1);
/// The steps in which the time without use is counted. Each step writes the image index.
const COUNTING_STEP: Duration = Duration::from_mins(10);
/// The time after a build during which the build cache is kept on a full disk, unless less than [`FREE_BYTES_MIN`] is
/// left.
const BUILD_CACHE_GRACE: Duration = Duration::from_hours(1);
const FREE_BYTES_MIN: u64 = 1 << 30;

/// The settings of a node for removing images.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The disk counts as full from this usage.
    pub high_water_percent: u8,
    /// Whether images never expire. A full disk then only loses images that another node keeps.
    pub keeps_old_images: bool,
}

/// When a check removes an image.
#[derive(Clone, Copy, Debug)]
enum Removal {
    Now,
    /// Only if the disk is still full after all other removals.
    AsLastResort,
}

/// Removes old images periodically. Never returns.
pub async fn watch(images: Arc<Images>, policy: Policy) {
    let mut checked_at = Instant::now();
    let mut checked_intent = None;
    let mut uncounted = Duration::ZERO;
    let mut needs = Needs::default();
    loop {
        tokio::time::sleep(BUSY_INTERVAL).await;

        // Only time that this node has observed counts, so neither a wrong clock nor an outage ages an image.
        let views = images.views.borrow().clone();
        if views.knowledge.doubt(Step::Deletion).is_none() {
            uncounted += BUSY_INTERVAL;
        }

        let is_due = checked_intent != Some(views.agreement.intent) || checked_at.elapsed() >= IDLE_INTERVAL;
        if !is_due || !views.settled {
            continue;
        }
        checked_at = Instant::now();
        checked_intent = Some(views.agreement.intent);

        let observed = if uncounted >= COUNTING_STEP { std::mem::take(&mut uncounted) } else { Duration::ZERO };
        let images = Arc::clone(&images);
        let mut followed = std::mem::take(&mut needs);
        let checked = tokio::task::spawn_blocking(move || {
            if let Err(error) = check(&images, &mut followed, &views, policy, observed) {
                tracing::warn!(error = chain(&error), "cannot remove old images");
            }
            followed
        });
        match checked.await {
            Ok(followed) => needs = followed,
            Err(error) => tracing::warn!(%error, "pruning panicked"),
        }
    }
}

fn check(
    images: &Images,
    needs: &mut Needs,
    views: &Views,
    policy: Policy,
    observed: Duration,
) -> Result<(), StoreError> {
    let store = images.store();
    let is_full = is_full(store.root(), policy.high_water_percent);
    images.partial_blobs.forget(is_full);
    if is_full {
        prune_build_cache(store);
    }

    let pruned = prune_unneeded(store, needs, views, images.own, policy, observed)?;
    if !pruned.images.is_empty() {
        tracing::info!(images = ?pruned.images, bytes = pruned.bytes, is_full, "removed old images");
    }

    // The contents of a full list depend on the services.
    let is_list_full = images.list.lock().borrow().len() >= IMAGES_PER_NODE_MAX;
    if is_list_full || !pruned.images.is_empty() {
        images.changed();
    }
    Ok(())
}

fn prune_build_cache(store: &ImageStore) {
    let cache = Cache::of(store);
    let idle = cache.last_used().and_then(|used| used.elapsed().ok());
    let is_urgent = DiskSpace::of(store.root()).is_some_and(|space| space.free_bytes < FREE_BYTES_MIN);

    if idle.is_some_and(|idle| is_urgent || idle > BUILD_CACHE_GRACE)
        && let Err(error) = cache.prune()
    {
        tracing::warn!(%error, "cannot prune the build cache");
    }
}

/// Records which services use the images, and removes the expired images. While the disk is full, this then removes
/// spare copies, and finally the images of older versions, oldest first.
///
/// `needs` may stem from any earlier views, and is updated first. `observed` is the time by which unused images age.
pub(super) fn prune_unneeded(
    store: &ImageStore,
    needs: &mut Needs,
    views: &Views,
    own: NodeId,
    policy: Policy,
    observed: Duration,
) -> Result<Pruned, StoreError> {
    // The usage is recorded first, because the decisions below read it from the store.
    needs.follow(views);
    let observed = if policy.keeps_old_images { Duration::ZERO } else { observed };
    store.update_usage(|image| needs.usage_of(image, observed))?;

    let was_full = is_full(store.root(), policy.high_water_percent);
    let mut removed = Vec::new();
    let mut last_resort = Vec::new();
    for image in store.registered() {
        let Some(removal) = removal_of(&image, needs, views, own, policy, was_full) else { continue };
        match removal {
            Removal::Now => {
                let is_removed = store.expire(&image)?;
                if is_removed {
                    removed.push(image.digest);
                }
            }
            Removal::AsLastResort => last_resort.push((store.age(&image.digest), image)),
        }
    }
    if removed.is_empty() && !was_full {
        return Ok(Pruned::default());
    }

    // Only a sweep frees space, so one must precede each check of the disk. Otherwise too many images are removed.
    let kept = needs.at_least(Need::Previous);
    let mut bytes = store.sweep(&kept)?.bytes;
    last_resort.sort_by_key(|(age, _)| *age);
    while is_full(store.root(), policy.high_water_percent)
        && let Some((_, image)) = last_resort.pop()
    {
        if store.expire(&image)? {
            tracing::warn!(digest = %image.digest, "the disk is filling up: removed an image before its time");
            removed.push(image.digest);
            bytes += store.sweep(&kept)?.bytes;
        }
    }
    Ok(Pruned { images: removed, bytes, ..Pruned::default() })
}

/// Returns when an image is removed, or `None` if it is kept.
fn removal_of(
    image: &Registered,
    needs: &Needs,
    views: &Views,
    own: NodeId,
    policy: Policy,
    is_disk_full: bool,
) -> Option<Removal> {
    // The other nodes may have deployed an image that looks unused here.
    let may_expire = !policy.keeps_old_images && views.knowledge.doubt(Step::Deletion).is_none();
    if may_expire && needs.has_expired(image, false) {
        return Some(Removal::Now);
    }

    // Another node keeps a spare image, so the image need not have expired, and is removed before any last copy.
    if is_disk_full && needs.is_spare(image, views, own) {
        return Some(Removal::Now);
    }

    let expires_on_full_disk = may_expire && needs.has_expired(image, true);
    expires_on_full_disk.then_some(Removal::AsLastResort)
}

/// Returns `true` if the disk usage has reached the high-water mark.
pub(super) fn is_full(path: &Path, high_water_percent: u8) -> bool {
    used_percent(path) >= high_water_percent
}

/// Returns the usage of the file system at `path`, or 0 if it cannot be determined.
pub(super) fn used_percent(path: &Path) -> u8 {
    DiskSpace::of(path).map_or(0, |space| space.used_percent)
}
