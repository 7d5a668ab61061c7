//! Decides whether a member must give up its tasks.

use crate::intent::model::node::Availability;
use crate::membership::member::Member;
use crate::plan::StateRef;

/// Returns `true` if a member is drained or is leaving the cluster.
pub(crate) fn is_evacuating(member: &Member, cluster: StateRef<'_>) -> bool {
    let availability = cluster.intent.nodes().get(&member.id).map(|node| node.spec.availability);
    availability == Some(Availability::Drain) || member.meta.leaving
}
