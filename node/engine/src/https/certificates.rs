//! Gets certificates from an ACME CA, the internal CA or secrets, and provides them to this node's HTTPS proxy.
//!
//! The rules are in [`shoal_cluster::plan::certificates`]. See `docs/internals/https.md#certificates`.

pub mod account;
mod attempt;
pub mod bundle;
mod client;
mod controller;
mod credentials;
pub mod internal;
mod maintenance;
pub mod probe;
pub mod provider;
mod renewal;
pub mod status;
mod stop;
mod txt;

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::certificates::AcmeAccount;
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::intent::trust::keyring::Wrapped;
use shoal_cluster::knowledge::Step;
use shoal_cluster::plan::certificates::Schedule;
use shoal_cluster::signer::Signer;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{CertificateCommand, Command, NodeId, Views};
use shoal_proxy::Credentials;
use shoal_sys::supervisor;
use tokio::sync::{Mutex, mpsc, watch};

use self::stop::{Stop, temporary};
use crate::clock::prefer_right_clocks;
use crate::driver::commands::{self, ApplyError, CommandRequest};

/// Starts managing certificates. The first value of the channel already has the stored certificates.
pub fn start(
    own: NodeId,
    vault: Arc<dyn Signer>,
    views: watch::Receiver<Arc<Views>>,
    commands: mpsc::Sender<CommandRequest>,
) -> watch::Receiver<Arc<Credentials>> {
    let node = LocalNode {
        own,
        vault,
        views,
        commands: commands.downgrade(),
        account_turn: Arc::default(),
        dns_turn: Arc::default(),
    };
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
    /// Held by the job that creates or changes an account.
    account_turn: Arc<Mutex<()>>,
    /// Held by the job that changes a DNS zone.
    dns_turn: Arc<Mutex<()>>,
}

impl LocalNode {
    fn views(&self) -> Arc<Views> {
        Arc::clone(&self.views.borrow())
    }

    fn unwrap(&self, views: &Views, wrapped: &Wrapped) -> Option<Plain> {
        views.encrypted.unwrap(wrapped, &self.own, &*self.vault)
    }

    fn secret(&self, name: &ObjectName) -> Result<Plain, Stop> {
        let views = self.views();
        let secret = views.secrets.get(name).ok_or_else(|| temporary(format!("secret {name} does not exist")))?;
        let plain = views.encrypted.open(&secret.id, &self.own, &*self.vault);
        plain.ok_or_else(|| temporary(format!("cannot decrypt secret {name}")))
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
    evaluate(Schedule {
        records: &views.certificates,
        settings: &settings,
        https: &views.https,
        now_ms: now_ms(),
        trusts_clock: views.knowledge.doubt(Step::Timed).is_none(),
    })
}

/// Returns the managers that are up and can order certificates. A wrong clock excludes a manager, unless all have one.
pub fn managers(views: &Views) -> BTreeSet<NodeId> {
    let up = views.members.iter().filter(|member| member.state.is_up());
    prefer_right_clocks(views, up.map(|member| member.id).filter(|id| views.is_manager(id)))
}

fn usable_account(views: &Views) -> Option<&AcmeAccount> {
    views.certificates.account(views.revoked.len())
}
