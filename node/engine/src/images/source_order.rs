//! Decides which nodes to ask for each blob of an image. All nodes compute the same order from the views.
//!
//! For each blob, the nodes that need the image form a chain, ordered by hash. Each node streams the blob from its
//! predecessor while the predecessor is still fetching it. Only the first node asks a node that has the image, or the
//! registry if there is none. A source therefore sends each blob about once, and different blobs travel along
//! different chains in parallel.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::hash::rank64;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::reports::task::TaskReport;
use shoal_cluster::{NodeId, Views};
use shoal_images::Digest;

/// The nodes to ask for one blob.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SourceOrder {
    /// The nodes that also need the image and are earlier in the chain, nearest first.
    pub(super) ahead: Vec<NodeId>,
    /// The nodes that have the whole image. The order differs for each requester, which spreads the load.
    pub(super) holders: Vec<NodeId>,
}

/// Returns the order in which node `own` asks for `blob` of `image`.
pub(super) fn source_order(views: &Views, own: NodeId, image: &Digest, blob: &Digest) -> SourceOrder {
    let holders = holders(&views.images, image);
    let rank = |node: &NodeId| (rank64("blob line", &[blob.as_bytes(), &node.0]), *node);

    let mut ahead: Vec<NodeId> = nodes_needing(views, image).difference(&holders).copied().collect();
    ahead.retain(|node| *node != own && rank(node) < rank(&own));
    ahead.sort_by_key(|node| std::cmp::Reverse(rank(node)));

    let mut holders: Vec<NodeId> = holders.into_iter().filter(|node| *node != own).collect();
    holders.sort_by_key(|node| (rank64("blob source", &[blob.as_bytes(), &own.0, &node.0]), *node));
    SourceOrder { ahead, holders }
}

/// Maps each image to the nodes that have it, as in [`Views::images`].
pub(super) type Holders = BTreeMap<String, BTreeSet<NodeId>>;

/// Returns the nodes that report having the image.
pub(super) fn holders(images: &Holders, image: &Digest) -> BTreeSet<NodeId> {
    let text = image.to_string();
    // Nodes report an image as `reference@digest` or as a bare digest.
    let held = images.iter().filter(|(name, _)| name.ends_with(&text));
    held.flat_map(|(_, nodes)| nodes).copied().collect()
}

/// Returns the nodes that must keep an image even if every node wants to prune it.
///
/// These are one of all holders, one of the managers among them, because only managers can resolve its name, and one
/// of the holders that are neither drained nor leaving.
pub(super) fn retaining_nodes(views: &Views, image: &Digest) -> BTreeSet<NodeId> {
    let rank = |node: &&NodeId| (rank64("image keeper", &[image.as_bytes(), &node.0]), **node);
    let holders = holders(&views.images, image);
    let managers = holders.iter().filter(|node| views.is_manager(node));
    let staying = holders.iter().filter(|node| permanence(views, node) == Permanence::Staying);
    let keepers = [holders.iter().min_by_key(rank), managers.min_by_key(rank), staying.min_by_key(rank)];
    keepers.into_iter().flatten().copied().collect()
}

/// How likely a node is to keep its images available, from the least to the most likely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Permanence {
    /// The node is shutting down or leaving the cluster.
    Leaving,
    Drained,
    Staying,
}

pub(super) fn permanence(views: &Views, node: &NodeId) -> Permanence {
    if views.member(node).is_none_or(|member| member.meta.leaving) {
        Permanence::Leaving
    } else if views.nodes.get(node).is_some_and(|node| node.spec.availability == Availability::Drain) {
        Permanence::Drained
    } else {
        Permanence::Staying
    }
}

/// Returns the live nodes that need this image.
///
/// Normally these come from the plan, which all nodes know at the same time. During a rolling update, only the nodes
/// that already have a task of the new revision are included.
fn nodes_needing(views: &Views, image: &Digest) -> BTreeSet<NodeId> {
    let text = image.to_string();
    let is_updating = |service: &&Service| views.verdict(&service.id) != Verdict::Completed;
    let with_image =
        views.services.iter().filter(|service| service.spec.task.image.digest.as_deref() == Some(text.as_str()));
    let (updating, settled): (Vec<&Service>, Vec<&Service>) = with_image.partition(is_updating);

    let is_updated =
        |task: &TaskReport| updating.iter().any(|to| (to.id, to.revision) == (task.service, task.revision));
    let tasks = views.tasks.iter().filter(|task| task.desired && is_updated(&task.report));
    let planned = settled.iter().flat_map(|service| views.assignments.slots(&service.id)).map(|(_, node)| node);

    let mut nodes: BTreeSet<NodeId> = tasks.map(|task| task.node).chain(planned).collect();
    nodes.retain(|node| views.member(node).is_some_and(|member| member.state.is_up()));
    nodes
}
