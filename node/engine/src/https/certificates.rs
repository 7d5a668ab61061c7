//! Gets certificates from an ACME CA or from secrets, and provides them to this node's HTTPS proxy.
//!
//! The rules are in [`shoal_cluster::plan::certificates`]. See `docs/internals/https.md#certificates`.

mod attempt;
pub mod bundle;
mod client;
mod controller;
mod credentials;
pub mod probe;
pub mod status;

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::certificates::AcmeAccount;
use shoal_cluster::intent::trust::keyring::Wrapped;
use shoal_cluster::plan::certificates::Schedule;
use shoal_cluster::rules::Rules;
use shoal_cluster::signer::Signer;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{CertificateCommand, Command, NodeId, Views};
use shoal_proxy::Credentials;
use shoal_sys::supervisor;
use tokio::sync::{mpsc, watch};

use crate::driver::commands::{self, ApplyError, CommandRequest};

/// Starts managing certificates. The first value of the channel already has the stored certificates.
pub fn start(
    own: NodeId,
    vault: Arc<dyn Signer>,
    views: watch::Receiver<Arc<Views>>,
    commands: mpsc::Sender<CommandRequest>,
) -> watch::Receiver<Arc<Credentials>> {
    let node = LocalNode { own, vault, views, commands: commands.downgrade() };
    supervisor::spawn("certificates", controller::run(node.clone()));
    credentials::follow(node)
}

/// A handle for reading and changing the replicated state. Cheap to clone.
#[derive(Clone)]
struct LocalNode {
    own: NodeId,
    vault: Arc<dyn Signer>,
    views: watch::Receiver<Arc<Views>>,
    /// The sender is weak, because the driver runs until its command channel closes.
    commands: mpsc::WeakSender<CommandRequest>,
}

impl LocalNode {
    fn views(&self) -> Arc<Views> {
        Arc::clone(&self.views.borrow())
    }

    fn unwrap(&self, views: &Views, wrapped: &Wrapped) -> Option<Plain> {
        views.encrypted.unwrap(wrapped, &self.own, &*self.vault)
    }

    /// Applies a command. When this returns, the change is durable and in the views.
    async fn apply(&self, command: CertificateCommand) -> Result<(), ApplyError> {
        let driver = self.commands.upgrade().ok_or(ApplyError::Stopping)?;
        commands::apply(&driver, Command::Certificate(command)).await.map(drop)
    }
}

/// Evaluates the rules for certificates at the current time.
pub fn with_schedule<T>(views: &Views, evaluate: impl FnOnce(Schedule<'_>) -> T) -> T {
    let settings = views.certificates.acme();
    evaluate(Schedule { records: &views.certificates, settings: &settings, now_ms: now_ms() })
}

/// Returns the managers that are up and can order certificates.
pub fn managers(views: &Views) -> BTreeSet<NodeId> {
    let up = views.members.iter().filter(|member| member.state.is_up());
    let able = up.filter(|member| member.meta.rules() >= Rules::V15);
    able.map(|member| member.id).filter(|id| views.is_manager(id)).collect()
}

fn account(views: &Views) -> Option<&AcmeAccount> {
    views.certificates.account(views.revoked.len())
}
