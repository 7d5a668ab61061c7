//! Keeps the current and the previous image of every service on at least two nodes, and moves last copies off nodes
//! that are drained or leaving.
//!
//! All nodes rank the candidates for a missing copy alike. Each waits longer than the candidate before it, so another
//! node steps in if the first has a full disk. Images from registries are included, because a registry can delete
//! them, and nodes do not store the credentials.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_cluster::hash::rank64;
use shoal_cluster::{NodeId, Views};
use shoal_images::progress::Progress;
use shoal_images::{Digest, ImageHold};
use shoal_sys::error_chain::chain;

use super::retention::{Need, Needs, digest_of};
use super::source_order::{Holders, Permanence, permanence};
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
    let mut needs = Needs::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let views = images.views.borrow().clone();
        let is_unchanged = checked.as_ref().is_some_and(|last| {
            last.agreement.intent == views.agreement.intent
                && last.images == views.images
                && last.members == views.members
        });
        if !views.settled || (is_unchanged && due.is_empty()) {
            continue;
        }

        needs.follow(&views);
        let turns = turns(&needs, &views, images.own);
        due.retain(|digest, _| turns.contains_key(digest));
        for (digest, turn) in turns {
            due.entry(digest).or_insert_with(|| Instant::now() + TURN * turn);
        }

        // One copy at a time, because the views are outdated afterwards.
        let ready = due.iter_mut().filter(|(_, at)| **at <= Instant::now());
        if let Some((digest, at)) = ready.min_by_key(|(digest, at)| (Reverse(needs.of_digest(digest)), **at)) {
            if let Err(error) = copy(&images, &views, *digest).await {
                tracing::warn!(%digest, error, "cannot make a second copy of an image");
            }
            *at = Instant::now() + RETRY_DELAY;
        }
        checked = Some(views);
    }
}

/// Returns the images that lack a copy, each with the number of candidates that rank before node `own`.
pub(super) fn turns(needs: &Needs, views: &Views, own: NodeId) -> BTreeMap<Digest, u32> {
    let mut turns = BTreeMap::new();
    for (digest, holders) in by_digest(&views.images) {
        let Some(need) = needs.of_digest(&digest) else { continue };
        let mut candidates = candidates(views, need, &holders);

        // The holder of a multi-platform image has only its own architecture. Only managers can resolve the name.
        let architecture = |node: &NodeId| views.member(node).map(|member| &member.meta.architecture);
        candidates.sort_by_cached_key(|node| {
            let is_foreign = holders.iter().all(|holder| architecture(holder) != architecture(node));
            let rank = rank64("image copy", &[digest.as_bytes(), &node.0]);
            (is_foreign, !is_safer(views, node, &holders), !views.is_manager(node), rank)
        });
        if let Some((turn, _)) = (0..).zip(candidates).find(|(_, node)| *node == own) {
            turns.insert(digest, turn);
        }
    }
    turns
}

/// Returns the nodes that would make the next copy of an image. The list is empty if no copy is missing.
fn candidates(views: &Views, need: Need, holders: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let best = holders.iter().map(|holder| permanence(views, holder)).max();
    let lacks_second = need >= Need::Previous && holders.len() == 1;
    if !lacks_second && !must_move(need, best) {
        return Vec::new();
    }

    let mut candidates = Vec::new();
    for member in views.members.iter().filter(|member| member.state.is_up() && !holders.contains(&member.id)) {
        if !member.meta.leaving && (lacks_second || is_safer(views, &member.id, holders)) {
            candidates.push(member.id);
        }
    }
    candidates
}

/// Returns `true` if an image needs a safer holder. `best` is the permanence of its safest holder.
fn must_move(need: Need, best: Option<Permanence>) -> bool {
    match need {
        Need::Previous | Need::Current => best < Some(Permanence::Staying),
        // A manager can be drained for years, and its old versions would return to other nodes after each prune.
        Need::Stored => best == Some(Permanence::Leaving),
    }
}

/// Returns `true` if a node is more likely to stay than all holders of an image.
fn is_safer(views: &Views, node: &NodeId, holders: &BTreeSet<NodeId>) -> bool {
    holders.iter().all(|holder| permanence(views, holder) < permanence(views, node))
}

fn by_digest(images: &Holders) -> BTreeMap<Digest, BTreeSet<NodeId>> {
    let mut holders: BTreeMap<Digest, BTreeSet<NodeId>> = BTreeMap::new();
    for (image, nodes) in images {
        if let Some(digest) = image.rsplit('@').next().and_then(|digest| digest.parse().ok()) {
            holders.entry(digest).or_default().extend(nodes);
        }
    }
    holders
}

/// Returns the images of a drained or leaving node that other nodes have yet to copy.
pub fn moving(views: &Views, node: &NodeId) -> Vec<String> {
    let needs = Needs::of(views);
    let mut moving = BTreeSet::new();
    for (digest, holders) in by_digest(&views.images) {
        if let Some(need) = needs.of_digest(&digest)
            && holders.contains(node)
            && candidates(views, need, &holders).iter().any(|candidate| is_safer(views, candidate, &holders))
        {
            moving.insert(digest);
        }
    }
    names(&needs, &moving)
}

/// Returns the images that a node has, or had when it went down.
pub fn held_by(views: &Views, node: &NodeId) -> BTreeSet<Digest> {
    let all = by_digest(&views.images).into_iter().chain(by_digest(&views.images_away));
    all.filter(|(_, holders)| holders.contains(node)).map(|(digest, _)| digest).collect()
}

/// Returns the needed images among `held` that the cluster loses with a node. A node that is down may still return
/// with its copy, but a node that is leaving may not.
pub fn lost_with(views: &Views, node: &NodeId, held: &BTreeSet<Digest>, weakest: Need) -> Vec<String> {
    let needs = Needs::of(views);
    let mut lost = held & &needs.at_least(weakest);
    for (digest, holders) in by_digest(&views.images) {
        if holders.iter().any(|holder| holder != node && permanence(views, holder) > Permanence::Leaving) {
            lost.remove(&digest);
        }
    }
    for (digest, holders) in by_digest(&views.images_away) {
        if holders.iter().any(|holder| holder != node) {
            lost.remove(&digest);
        }
    }
    names(&needs, &lost)
}

/// Names images for an operator. A tag can have moved, so each name includes the start of the digest.
fn names(needs: &Needs, images: &BTreeSet<Digest>) -> Vec<String> {
    let named = images.iter().filter_map(|digest| Some(format!("{} ({:.12})", needs.name_of(digest)?, digest.hex())));
    let mut names: Vec<String> = named.collect();
    names.sort();
    names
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
