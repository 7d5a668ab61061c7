//! Waits until an operator or another manager unlocks a locked manager. Until then the node only serves its API.

use anyhow::Context;
use shoal_mesh::identity::locked::Locked;
use shoal_mesh::identity::{Identity, admission};
use shoal_server::{MembershipState, Server, Unlock};
use tokio::sync::mpsc;

use super::components::Stores;
use super::{UpArgs, engine, restart, stop, systemd};

/// The error for a wrong unlock key. The first sentence is Docker's text.
const WRONG_KEY: &str = "swarm could not be unlocked: invalid key provided. If the key was rotated while this node was \
                         down, use the previous key";

pub(super) enum UnlockOutcome {
    /// The node is unlocked. Includes the request if an API client supplied the key.
    Unlocked(Box<Identity>, Option<Unlock>),
    /// The operator made the node leave the cluster without unlocking it.
    Left,
    /// The daemon received a stop signal.
    Stopped,
    /// The daemon received the restart signal.
    Restart,
}

/// Waits until the node is unlocked, leaves the cluster or is stopped.
pub(super) async fn wait(args: &UpArgs, stores: &Stores, server: &Server) -> anyhow::Result<UnlockOutcome> {
    let data = &args.data_dir;
    let locked = Locked::read(data)?;
    // A client may send a signal as soon as the API reports the lock.
    let stopped = stop::stop_signal();
    let restarted = restart::restart_signal();

    let (request_sender, mut requests) = mpsc::channel(1);
    server.answer_for(engine::handle(args, stores, MembershipState::Locked(request_sender))?);
    systemd::ready("Locked: run `shoal unlock`");
    tracing::warn!("this manager is locked: run `shoal unlock`, or wait until another manager unlocks it");

    // Sending a response fails only if the client has disconnected.
    let by_operator = async {
        loop {
            let request = requests.recv().await.context("the API server has stopped")?;
            let Some(key) = &request.key else {
                for container in stores.runtime.list() {
                    stores.runtime.remove(&container.id).await?;
                }
                Identity::forget(data)
                    .with_context(|| format!("cannot delete the cluster state in {}", data.display()))?;
                let _ = request.answer.send(Ok(()));
                return Ok(UnlockOutcome::Left);
            };

            if let Some(identity) = locked.open(data, key) {
                return Ok(UnlockOutcome::Unlocked(identity?.into(), Some(request)));
            }
            let _ = request.answer.send(Err(WRONG_KEY.to_owned()));
        }
    };

    tokio::select! {
        outcome = by_operator => outcome,
        identity = admission::ask_managers(data, &locked) => Ok(UnlockOutcome::Unlocked(identity?.into(), None)),
        () = stopped => Ok(UnlockOutcome::Stopped),
        () = restarted => Ok(UnlockOutcome::Restart),
    }
}
