//! Implements admission's [`MemberDirectory`] on top of the views.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures::future::BoxFuture;
use shoal_cluster::intent::trust::credentials::Trust;
use shoal_cluster::io::TrustError;
use shoal_cluster::name::Name;
use shoal_cluster::signer::Signer;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, CommandError, NodeId, TrustCommand, Views};
use shoal_engine::driver::commands::{self, ApplyError, CommandRequest};
use shoal_mesh::identity::admission::{MemberDirectory, Refusal};
use shoal_mesh::identity::locked::UnlockKey;
use tokio::sync::{mpsc, watch};

pub(super) struct ViewsDirectory {
    /// This node, which is listed first among the members.
    pub(super) own: NodeId,
    pub(super) views: watch::Receiver<Arc<Views>>,
    pub(super) commands: mpsc::Sender<CommandRequest>,
    /// Decrypts the keys that managers share.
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
        self.views.borrow().upgrade.in_force
    }

    fn trust(&self) -> Option<Arc<Trust>> {
        let views = self.views.borrow();
        (views.is_manager(&self.own) && !views.is_recovering).then(|| Arc::clone(&views.trust))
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
        let is_at_address =
            views.member(node).is_some_and(|member| member.meta.gossip.ip().to_canonical() == address.to_canonical());
        // A node that has not settled yet may not know about a recent removal.
        let is_allowed = is_at_address && views.settled && views.is_manager(node) && views.is_manager(&self.own);
        if !is_allowed {
            return Vec::new();
        }

        let keys = views.trust.unlock().and_then(|keys| views.encrypted.unwrap(keys, &self.own, &*self.vault));
        keys.as_ref().map_or_default(UnlockKey::all)
    }
}
