//! A locked manager: it answers its API and nobody else, until a person or another manager has unlocked it.

use anyhow::Context;
use tokio::sync::mpsc;

use super::{UpArgs, components, engine, restart, stop};
use crate::api::{Server, Standing, Unlock};
use crate::identity::locked::Locked;
use crate::identity::{Identity, admission};

/// How the wait has ended.
pub(super) enum Waited {
    /// With the identity, and with the request of the client that gave the key.
    Unlocked(Box<Identity>, Option<Unlock>),
    /// The key is lost, and the shoal was given up.
    Left,
    /// The daemon is to end.
    Told,
}

/// Waits until the node is unlocked.
pub(super) async fn wait(args: &UpArgs, stores: &components::Stores, server: &Server) -> anyhow::Result<Waited> {
    let (data, (asking, mut requests)) = (&args.data_dir, mpsc::channel(1));
    let locked = Locked::read(data)?;
    server.answer_for(engine::handle(args, stores, Standing::Locked(asking))?);
    tracing::warn!("this manager is locked: it goes on after `shoal unlock`, or once another manager answers");
    let by_person = async {
        loop {
            let asked = requests.recv().await.context("the API has ended")?;
            let Some(key) = &asked.key else {
                for container in stores.1.list() {
                    stores.1.remove(&container.id).await?;
                }
                Identity::forget(data).with_context(|| format!("cannot forget the shoal in {}", data.display()))?;
                // Whoever asked may have gone.
                let _ = asked.answer.send(Ok(()));
                return Ok(Waited::Left);
            };
            match locked.open(data, key) {
                Some(identity) => return Ok(Waited::Unlocked(identity?.into(), Some(asked))),
                None => drop(asked.answer.send(Err(WRONG.to_owned()))),
            }
        }
    };
    tokio::select! {
        waited = by_person => waited,
        identity = admission::ask_managers(data, &locked) => Ok(Waited::Unlocked(identity?.into(), None)),
        () = stop::told_to_stop() => Ok(Waited::Told),
        () = restart::told_to() => Ok(Waited::Told),
    }
}

/// Docker's words come first.
const WRONG: &str = "swarm could not be unlocked: invalid key provided. If the key was rotated while this node was down, it \
                     takes the one before";
