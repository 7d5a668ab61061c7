//! Adopts the shims of a previous daemon, without waiting for a shim that hangs on a mount.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::task::block_in_place;
use tokio::time::timeout;

use super::connection::{self, ShimConnection};
use super::follow::{collect_exit, discard, follow, handle, record_exit};
use super::{Handle, Phase, REPLY_TIMEOUT, ShimCommand, pause};
use crate::protocol::Greeting;
use crate::{ContainerSpec, ContainerState, bundle};

/// After this time, the files in the bundle decide the state of a container whose shim is silent.
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);

/// Records that a container runs. If that fails, the next daemon only has to wait longer for a silent shim.
pub(super) fn record_start(handle: &Handle) {
    let Phase { state, started_at_ms } = handle.phase.borrow().clone();
    if let ContainerState::Running { pid } = state {
        let greeting = Greeting::Running { pid, started_at_ms };
        let _ = block_in_place(|| bundle::write(&handle.bundle, bundle::STARTED, &greeting));
    }
}

/// Adopts a bundle. Returns `None` if the bundle contains no container.
pub(super) async fn adopt(shim: ShimCommand, bundle: PathBuf) -> Option<Arc<Handle>> {
    let Ok(spec) = bundle::read::<ContainerSpec>(&bundle, bundle::SPEC) else {
        // The daemon stopped before it started the shim or during a removal, or the host crashed.
        if let Err(error) = discard(&shim, &bundle).await {
            tracing::warn!(bundle = %bundle.display(), %error, "cannot remove a broken bundle");
        }
        return None;
    };
    pause::thaw_if_paused(&shim, &bundle).await;

    // Earlier releases wrote neither of the two files. Their shims write the configuration after the mounts.
    let started: Option<Greeting> = bundle::read(&bundle, bundle::STARTED).ok();
    let is_creating = bundle.join(bundle::CREATING).exists() || !bundle.join(bundle::CONFIG).exists();
    // A shim that has not reserved its space yet has touched no mount, and cannot be killed through its socket.
    let has_begun = bundle.join(bundle::RESERVE).exists();
    let patience = if started.is_some() || (is_creating && has_begun) { GREETING_TIMEOUT } else { REPLY_TIMEOUT };

    match (timeout(patience, ShimConnection::connect(&bundle)).await, &started) {
        (Ok(Ok((connection, greeting))), started) => {
            let adopted = follow(&shim, bundle, &spec, connection, &greeting);
            if started.is_none() {
                record_start(&adopted);
            }
            return Some(adopted);
        }
        (Err(_), Some(greeting)) => {
            tracing::warn!(container = %spec.id, "the shim is not responding; assuming that its container still runs");
            let adopted = Arc::new(handle(bundle.clone(), &spec, Phase::greeted(greeting)));
            tokio::spawn(follow_silent(shim, bundle, Arc::downgrade(&adopted)));
            return Some(adopted);
        }
        (Err(_), None) => {
            tracing::warn!(container = %spec.id, "the shim is not responding; killing it");
            let _ = connection::kill_shim(&bundle).await;
        }
        (Ok(Err(_)), _) => {}
    }

    if let Some(exit) = collect_exit(&shim, &bundle).await {
        return Some(Arc::new(handle(bundle, &spec, Phase::exited(exit))));
    }

    // A process cannot be killed. It may not be the first process, whose PID can then belong to anyone.
    let mut phase = Phase { state: ContainerState::Created { pid: 0 }, started_at_ms: 0 };
    if let Some(Greeting::Running { started_at_ms, .. }) = started {
        phase.start(started_at_ms);
    }
    let adopted = Arc::new(handle(bundle, &spec, phase));
    adopted.is_stuck.send_replace(true);
    tokio::spawn(record_exit(shim, Arc::downgrade(&adopted)));
    Some(adopted)
}

async fn follow_silent(shim: ShimCommand, bundle: PathBuf, followed: Weak<Handle>) {
    if let Ok((connection, _)) = ShimConnection::connect(&bundle).await {
        connection.closed().await;
    }
    record_exit(shim, followed).await;
}
