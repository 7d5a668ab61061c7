//! The members, as admission needs to know them, from the views.

use std::net::SocketAddr;
use std::sync::Arc;

use shoal_cluster::intent::name::Name;
use shoal_cluster::{NodeId, Views};
use tokio::sync::watch;

use crate::identity::admission::MemberDirectory;

/// Releases before this format know the default pool only.
const FORMAT_OF_POOLS: u16 = 4;

/// The members in the views.
pub(super) struct ViewsDirectory {
    /// The node itself, which comes first among the members.
    pub(super) own: NodeId,
    /// The present views.
    pub(super) views: watch::Receiver<Arc<Views>>,
}

impl MemberDirectory for ViewsDirectory {
    fn name_taken(&self, name: &str, node: &NodeId) -> bool {
        let Ok(name) = Name::new(name) else { return false };
        self.views.borrow().is_name_taken(&name, node)
    }

    fn is_removed(&self, node: &NodeId) -> bool {
        self.views.borrow().removed.contains_key(node)
    }

    fn members(&self) -> Vec<(NodeId, Vec<SocketAddr>)> {
        let views = self.views.borrow().clone();
        let mut members: Vec<_> = views.members.iter().map(|member| (member.id, vec![member.meta.gossip])).collect();
        members.sort_by_key(|(id, _)| (*id != self.own, *id));
        members
    }

    fn format(&self) -> u16 {
        let views = self.views.borrow();
        views.upgrade.in_force.max(if views.pool == Default::default() { 0 } else { FORMAT_OF_POOLS })
    }
}
