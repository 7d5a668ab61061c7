//! Keeps the current and the previous image of every service on at least two nodes.
//!
//! All nodes rank the candidates for a missing copy alike. Each waits longer than the candidate before it, so another
//! node steps in if the first has a full disk or an older release. Images from registries are included, because a
//! registry can delete them, and nodes do not store the credentials.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_cluster::hash::rank64;
use shoal_cluster::{NodeId, Views};
use shoal_images::progress::Progress;
use shoal_images::{Digest, ImageHold};
use shoal_sys::error_chain::chain;

use super::retention::{Need, Needs, digest_of};
use super::{Images, space};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a candidate waits for each candidate before it.
const TURN: Duration = Duration::from_secs(30);
/// The delay after a failed copy.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// A second copy matters more than the high-water mark, but must not fill the disk.
const USED_PERCENT_MAX: u8 = 95;

/// Makes the missing copies. Never returns.
pub async fn run(images: Arc<Images>) {
    let mut checked: Option<Arc<Views>> = None;
    let mut due: BTreeMap<Digest, Instant> = BTreeMap::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let views = images.views.borrow().clone();
        let is_unchanged = checked
            .as_ref()
            .is_some_and(|last| last.agreement.intent == views.agreement.intent && last.images == views.images);
        if !views.settled || (is_unchanged && due.is_empty()) {
            continue;
        }

        let turns = turns(&views, images.own);
        due.retain(|digest, _| turns.contains_key(digest));
        for (digest, turn) in turns {
            due.entry(digest).or_insert_with(|| Instant::now() + TURN * turn);
        }

        // One copy at a time, because the views are outdated afterwards.
        if let Some((digest, at)) = due.iter_mut().min_by_key(|(_, at)| **at).filter(|(_, at)| **at <= Instant::now()) {
            if let Err(error) = copy(&images, &views, *digest).await {
                tracing::warn!(%digest, error, "cannot make a second copy of an image");
            }
            *at = Instant::now() + RETRY_DELAY;
        }
        checked = Some(views);
    }
}

/// Returns the images that only one other node has, each with the number of candidates that rank before node `own`.
pub(super) fn turns(views: &Views, own: NodeId) -> BTreeMap<Digest, u32> {
    let mut holders: BTreeMap<Digest, BTreeSet<NodeId>> = BTreeMap::new();
    for (image, nodes) in views.images.iter() {
        if let Some(digest) = image.rsplit('@').next().and_then(|digest| digest.parse().ok()) {
            holders.entry(digest).or_default().extend(nodes);
        }
    }

    let mut turns = BTreeMap::new();
    for digest in Needs::of(views).at_least(Need::Previous) {
        let Some(holders) = holders.get(&digest).filter(|holders| holders.len() == 1) else { continue };
        let up = views.members.iter().filter(|member| member.state.is_up()).map(|member| member.id);
        let mut candidates: Vec<NodeId> = up.filter(|node| !holders.contains(node)).collect();

        // The holder of a multi-platform image has only its own architecture. Only managers can resolve the name.
        let architecture = |node: &NodeId| views.member(node).map(|member| &member.meta.architecture);
        candidates.sort_by_cached_key(|node| {
            let is_foreign = architecture(node) != holders.first().and_then(architecture);
            (is_foreign, !views.is_manager(node), rank64("image copy", &[digest.as_bytes(), &node.0]))
        });
        if let Some((turn, _)) = (0..).zip(candidates).find(|(_, node)| *node == own) {
            turns.insert(digest, turn);
        }
    }
    turns
}

/// Fetches an image from peers without unpacking it.
pub(super) async fn copy(images: &Arc<Images>, views: &Views, digest: Digest) -> Result<(), String> {
    let _held = ImageHold::new(&images.store, digest);
    let fetch_lock = images.fetch_lock(digest);
    let _one_at_a_time = fetch_lock.lock().await;
    if images.store.resolve(&digest.to_string()).is_some() {
        return Ok(());
    }
    if space::is_full(images.store.root(), USED_PERCENT_MAX) {
        return Err("the disk is full".to_owned());
    }

    images.fetch_from_peers(digest, &(Arc::new(|_| {}) as Arc<Progress>)).await?;

    // A previous image gets no name, because its tag may have moved.
    let mut current = views.services.iter().map(|service| &service.spec.task.image);
    let name = current.find(|image| digest_of(image) == Some(digest)).map(|image| image.reference.as_str());
    images.register_fetched(digest, name).await.map_err(|error| chain(&error))
}
