//! The members, as admission needs to know them, from the views.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures::future::BoxFuture;
use shoal_cluster::intent::trust::credentials::Trust;
use shoal_cluster::intent::trust::role_log::ROLE_LOG_FORMAT;
use shoal_cluster::io::TrustError;
use shoal_cluster::name::Name;
use shoal_cluster::signer::Signer;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, CommandError, NodeId, TrustCommand, Views};
use tokio::sync::{mpsc, watch};

use crate::driver::commands::{self, ApplyError, CommandRequest};
use crate::identity::admission::{Admits, MemberDirectory, Refusal};
use crate::identity::locked::UnlockKey;

/// Releases before this format know the default pool only.
const FORMAT_OF_POOLS: u16 = 4;

/// The members in the views.
pub(super) struct ViewsDirectory {
    /// The node itself, which comes first among the members.
    pub(super) own: NodeId,
    /// The present views.
    pub(super) views: watch::Receiver<Arc<Views>>,
    /// Where commands for the core go.
    pub(super) commands: mpsc::Sender<CommandRequest>,
    /// Opens what managers share.
    pub(super) vault: Arc<dyn Signer>,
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

    fn admits(&self) -> Admits {
        let views = self.views.borrow();
        match views.upgrade.in_force {
            _ if !views.is_manager(&self.own) => Admits::Nobody,
            ..ROLE_LOG_FORMAT => Admits::ByFiles,
            _ => Admits::ByIntent(Arc::clone(&views.trust)),
        }
    }

    fn admit(&self, node: NodeId, secret: Plain) -> BoxFuture<'_, Result<Arc<Trust>, Refusal>> {
        Box::pin(async move {
            match commands::apply(&self.commands, Command::Trust(TrustCommand::Admit { node, secret })).await {
                Ok(_) => Ok(Arc::clone(&self.views.borrow().trust)),
                Err(ApplyError::Refused(CommandError::Trust(TrustError::WrongToken))) => Err(Refusal::WrongToken),
                Err(error) => {
                    tracing::error!(%node, %error, "cannot admit a node");
                    Err(Refusal::Internal)
                }
            }
        })
    }

    fn unlock_keys(&self, node: &NodeId, address: IpAddr) -> Vec<UnlockKey> {
        let views = Arc::clone(&self.views.borrow());
        let is_there =
            views.member(node).is_some_and(|it| it.meta.gossip.ip().to_canonical() == address.to_canonical());
        // A node that has just started may not have heard of a removal.
        let may = is_there && views.settled && views.is_manager(node) && views.is_manager(&self.own);
        let keys =
            views.trust.unlock().filter(|_| may).and_then(|keys| views.encrypted.unwrap(keys, &self.own, &*self.vault));
        keys.as_ref().map(UnlockKey::all).unwrap_or_default()
    }
}
