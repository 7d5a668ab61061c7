//! Prefetches the images that this node would need if another node failed, so that a failover does not wait for them.
//!
//! Images are fetched one at a time, and only while no local task is waiting for an image. An image is prefetched only
//! if a live node has all of it, so prefetching normally causes no registry traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::intent::model::service::Service;
use shoal_cluster::plan::placement::{Inputs, Job, Placement};
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_images::Digest;
use shoal_sys::error_chain::chain;

use super::retention::digest_of;
use super::{Images, space};

/// How long the plan must be stable before prefetching starts. A plan that is still changing may need other images.
const STABLE_FOR: Duration = Duration::from_secs(2);
/// The delay after a failed or postponed fetch.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Limits the placement work (slots times nodes times simulated failures), so that large clusters cost no more than
/// small ones. Images that are skipped are fetched when they are needed.
const WORK_MAX: usize = 2_000_000;

/// Prefetches images until the views channel is closed.
pub async fn run(images: Arc<Images>, high_water_percent: u8) {
    let mut views = images.views.clone();
    let mut upcoming = BTreeMap::new();
    let mut computed_from: Option<Arc<Views>> = None;
    loop {
        let current = views.borrow_and_update().clone();
        let changed = views.wait_for(|views| plan_digests(views) != plan_digests(&current));
        match tokio::time::timeout(STABLE_FOR, changed).await.map(|changed| changed.is_ok()) {
            Ok(true) => continue,
            Ok(false) => return,
            Err(_) => {}
        }

        if computed_from.as_ref().is_none_or(|earlier| may_need_other_images(earlier, &current)) {
            let own = images.own;
            let snapshot = Arc::clone(&current);
            upcoming = tokio::task::spawn_blocking(move || failover_images(&snapshot, own)).await.unwrap_or_default();
        }
        computed_from = Some(Arc::clone(&current));

        let mut is_done = true;
        for (digest, reference) in &upcoming {
            is_done &= fetch(&images, digest, reference, high_water_percent).await;
        }

        if !is_done {
            tokio::time::sleep(RETRY_DELAY).await;
        } else if views.wait_for(|views| plan_digests(views) != plan_digests(&current)).await.is_err() {
            return;
        }
    }
}

/// Returns the digests of the intent and the plan. The views as a whole change with every anti-entropy round, so they
/// are never stable for long.
fn plan_digests(views: &Views) -> ([u8; 32], [u8; 32]) {
    (views.agreement.intent, views.agreement.plan)
}

/// Returns `false` if [`failover_images`] is the same for both views.
pub(super) fn may_need_other_images(before: &Views, now: &Views) -> bool {
    if before.inputs != now.inputs {
        return true;
    }

    now.services.changes(&before.services).any(|change| match (change.before, change.after) {
        (Some(old), Some(new)) => !needs_same_image(old, new),
        // The service was created or removed.
        _ => true,
    })
}

/// Returns `true` if a change of a service is known to have no effect on the image that its tasks need.
fn needs_same_image(old: &Service, new: &Service) -> bool {
    let has_same_image = old.id == new.id && old.spec.task.image == new.spec.task.image;
    has_same_image && !old.is_idle() && !new.is_idle()
}

/// Fetches and unpacks one image. Returns `false` if the fetch should be retried later.
async fn fetch(images: &Arc<Images>, digest: &Digest, reference: &str, high_water_percent: u8) -> bool {
    let store = Arc::clone(&images.store);
    let image = *digest;
    let state = tokio::task::spawn_blocking(move || (store.image(&image).is_ok(), store.is_unpacked(&image))).await;
    // An image may be complete but not unpacked after it was loaded or the machine was rebooted.
    let (is_here, is_ready) = state.unwrap_or_default();
    if is_ready {
        return true;
    }

    let has_source = is_here || images.is_on_peer(digest);
    if images.is_busy() || !has_source || space::is_full(images.store.root(), high_water_percent) {
        return false;
    }

    match images.ensure(reference, Some(&digest.to_string())).await {
        Ok(_) => {
            tracing::info!(image = reference, %digest, "prefetched the image of a failover candidate");
            true
        }
        Err(error) => {
            tracing::debug!(image = reference, error = chain(&error), "cannot prefetch an image");
            false
        }
    }
}

/// Returns the digests and names of the images that node `own` runs, or would run if any single other node went
/// down or the scheduled jobs started.
pub(super) fn failover_images(views: &Views, own: NodeId) -> BTreeMap<Digest, String> {
    let placement = Placement::of(Inputs::clone(&views.inputs));
    let mut images = images_after_a_loss(views, &placement, own);
    add_images(&mut images, views, &placement, own);

    if let Some(inputs) = with_scheduled_runs(views) {
        let placement = Placement::of(inputs);
        add_images(&mut images, views, &placement, own);
        images.extend(images_after_a_loss(views, &placement, own));
    }
    images
}

/// Returns the inputs of placement as if every idle job had started a run, or `None` if no job is idle.
fn with_scheduled_runs(views: &Views) -> Option<Inputs> {
    let idle: BTreeMap<_, _> = views.services.iter().filter(|job| job.is_idle()).map(|job| (job.id, job)).collect();
    if idle.is_empty() {
        return None;
    }

    let mut inputs = Inputs::clone(&views.inputs);
    for input in Arc::make_mut(&mut inputs.services) {
        if let Some(job) = idle.get(&input.id) {
            input.replicas = job.spec.runners();
            input.global = job.spec.mode.is_global();
            input.job = Some(Job { slots: job.spec.replicas, ..Job::default() });
        }
    }
    Some(inputs)
}

fn images_after_a_loss(views: &Views, placement_now: &Placement, own: NodeId) -> BTreeMap<Digest, String> {
    let busy_nodes: BTreeSet<NodeId> = placement_now.assignments().iter().map(|(_, node)| node).collect();
    let work = placement_now.assignments().len().saturating_mul(views.inputs.nodes.len()).max(1);

    let digests: BTreeSet<_> = views.services.iter().filter_map(|one| one.spec.task.image.digest.as_ref()).collect();

    let mut images = BTreeMap::new();
    for lost in busy_nodes.iter().filter(|node| **node != own).take(WORK_MAX / work) {
        if images.len() == digests.len() {
            break;
        }

        add_images(&mut images, views, &placement_now.without(lost), own);
    }
    images
}

/// Adds the images of the slots that a placement assigns to node `own`.
fn add_images(images: &mut BTreeMap<Digest, String>, views: &Views, placement: &Placement, own: NodeId) {
    let assignments = placement.assignments();
    let local: BTreeSet<ServiceId> = assignments.of(&own).map(|(service, _)| service).collect();
    for service in local.iter().filter_map(|id| views.service(id)) {
        let image = &service.spec.task.image;
        if let Some(digest) = digest_of(image) {
            images.entry(digest).or_insert_with(|| image.reference.clone());
        }
    }
}
