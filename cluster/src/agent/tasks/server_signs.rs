//! The signs that a task is a server, which should keep running. `history/servers.rs` collects them.

use core::time::Duration;

use crate::clock::Instant;

/// How long a task must listen on a TCP port to be a server.
const LISTEN_TIME: Duration = Duration::from_secs(10);

/// The signs that a task is a server. The agent collects them while the task is live.
///
/// A health check is no such sign, because a migration often inherits one from the image of its application.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ServerSigns {
    /// Whether the service publishes a port or has an HTTPS route.
    pub(crate) has_clients: bool,
    /// Since when the task has listened on a TCP port without a break.
    pub(crate) listening_since: Option<Instant>,
    /// Whether this task or another local task of the service has listened for [`LISTEN_TIME`].
    pub(crate) has_listened: bool,
    /// Whether a server of this revision has stopped before. That may be this very task, under the previous daemon.
    pub(crate) has_stopped_before: bool,
    /// The monitor period, if the task belongs to an update of a service whose tasks had kept running. Unlike the
    /// task's trial, this outlasts a pause that another slot has caused.
    pub(crate) replaces_server: Option<Duration>,
}

impl ServerSigns {
    pub(crate) fn has_listened(&self, now: Instant) -> bool {
        self.has_listened || self.listening_since.is_some_and(|since| now.since(since) >= LISTEN_TIME)
    }

    /// Records whether the task listens now.
    pub(crate) fn set_listening(&mut self, now: Instant, listens: bool) {
        self.has_listened = self.has_listened(now);
        self.listening_since = listens.then(|| self.listening_since.unwrap_or(now));
    }
}
