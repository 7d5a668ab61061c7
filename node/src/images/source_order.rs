//! Source order: which nodes are asked for a blob of an image, computed alike by all nodes.
//!
//! Input: the views. Output: for each blob, the nodes that want the same image in a line of their own by hash: each
//! takes from the one ahead of it, while that one still fetches, and only the first asks a holder (or, where no node
//! has the image, the registry). So a source sends each blob about once, and blobs travel along different lines at
//! once.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::hash::rank64;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::reports::task::TaskReport;
use shoal_cluster::{NodeId, Views};
use shoal_images::Digest;

/// The nodes to ask for one blob.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SourceOrder {
    /// Nodes that want the image too and are ahead in the line, the nearest first.
    pub(super) ahead: Vec<NodeId>,
    /// Nodes that have the whole image, in an order that differs from requester to requester.
    pub(super) holders: Vec<NodeId>,
}

/// Returns the order in which node `own` asks for `blob` of `image`.
pub(super) fn source_order(views: &Views, own: NodeId, image: &Digest, blob: &Digest) -> SourceOrder {
    let holders = holders(&views.images, image);
    let rank = |node: &NodeId| (rank64("blob line", &[blob.as_bytes(), &node.0]), *node);
    let mut ahead: Vec<NodeId> = wanting(views, image).difference(&holders).copied().collect();
    ahead.retain(|node| *node != own && rank(node) < rank(&own));
    ahead.sort_by_key(|node| std::cmp::Reverse(rank(node)));
    let mut holders: Vec<NodeId> = holders.into_iter().filter(|node| *node != own).collect();
    holders.sort_by_key(|node| (rank64("blob source", &[blob.as_bytes(), &own.0, &node.0]), *node));
    SourceOrder { ahead, holders }
}

/// Which nodes have which image, as in [`Views::images`].
pub(super) type Holders = BTreeMap<String, BTreeSet<NodeId>>;

/// Returns the nodes that say that they have the image.
pub(super) fn holders(images: &Holders, image: &Digest) -> BTreeSet<NodeId> {
    let text = image.to_string();
    // Nodes tell of `reference@digest`, or of the digest alone.
    let held = images.iter().filter(|(name, _)| name.ends_with(&text));
    held.flat_map(|(_, nodes)| nodes).copied().collect()
}

/// Returns those of the nodes that have an image which keep it when all of them want to be rid of it: one of them all,
/// and one of the managers, because only these say what its name means.
pub(super) fn socket_holders(views: &Views, image: &Digest) -> BTreeSet<NodeId> {
    let rank = |node: &&NodeId| (rank64("image keeper", &[image.as_bytes(), &node.0]), **node);
    let holders = holders(&views.images, image);
    let managers = holders.iter().filter(|node| views.is_manager(node));
    [holders.iter().min_by_key(rank), managers.min_by_key(rank)].into_iter().flatten().copied().collect()
}

/// Returns the nodes that are to run tasks of this image, as far as they are up: by the plan, which all know at once,
/// but while slots move to it one after the other, those whose turn has come.
fn wanting(views: &Views, image: &Digest) -> BTreeSet<NodeId> {
    let text = image.to_string();
    let is_moving = |service: &&Service| views.verdict(&service.id) != Verdict::Completed;
    let of_it =
        views.services.iter().filter(|service| service.spec.task.image.digest.as_deref() == Some(text.as_str()));
    let (moving, settled): (Vec<&Service>, Vec<&Service>) = of_it.partition(is_moving);
    let has_moved = |task: &TaskReport| moving.iter().any(|to| (to.id, to.revision) == (task.service, task.revision));
    let tasks = views.tasks.iter().filter(|task| task.desired && has_moved(&task.report));
    let planned = settled.iter().flat_map(|service| views.assignments.slots(&service.id)).map(|(_, node)| node);
    let mut nodes: BTreeSet<NodeId> = tasks.map(|task| task.node).chain(planned).collect();
    nodes.retain(|node| views.member(node).is_some_and(|member| member.state.is_up()));
    nodes
}
