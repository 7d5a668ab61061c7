//! The connections of one peer and its dial backoff.
//!
//! A peer is connected, being dialled, backing off until `not_before`, or idle. The current time is always passed in.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use libp2p::StreamProtocol;
use libp2p::swarm::ConnectionId;
use tokio::task::AbortHandle;

use super::message::SendQueue;
use super::streams::OpenReply;

/// The delay after the first failed dial. It doubles with each further failure.
const BACKOFF_FIRST: Duration = Duration::from_millis(100);
/// The longest delay. Membership decides whether to contact a member at all, so this only prevents dial storms.
const BACKOFF_MAX: Duration = Duration::from_secs(3);
/// A dial that fails within this time after a connection broke has met a stopping process. A slower failure is a
/// timeout, which packet loss or a busy host can cause too.
const QUICK_FAILURE: Duration = Duration::from_secs(1);
/// Maximum number of stream requests that wait for a connection.
const WAITING_MAX: usize = 32;

/// An established connection.
#[derive(Clone, Copy)]
pub(super) struct PeerConnection {
    pub(super) id: ConnectionId,
    /// The peer's listen address.
    pub(super) address: SocketAddr,
    pub(super) is_in_tunnel: bool,
}

/// The event loop's state for one peer.
pub(super) struct PeerState {
    pub(super) queue: Arc<SendQueue>,
    /// Established connections, newest last. There are two of one kind if both sides dialled.
    pub(super) connections: Vec<PeerConnection>,
    /// Whether new streams should use a connection through the tunnel.
    pub(super) prefers_tunnel: bool,
    /// Whether the peer has ever been connected at its advertised address.
    pub(super) was_at_advertised: bool,
    pub(super) writer: Option<AbortHandle>,
    pub(super) dialling: bool,
    /// When the last connection broke, until the dial that follows has a result.
    pub(super) broke_at: Option<Instant>,
    failures: u32,
    not_before: Option<Instant>,
    waiting: Vec<(StreamProtocol, OpenReply)>,
}

impl PeerState {
    pub(super) fn new(queue: Arc<SendQueue>) -> Self {
        Self {
            queue,
            connections: Vec::new(),
            prefers_tunnel: false,
            was_at_advertised: false,
            writer: None,
            dialling: false,
            broke_at: None,
            failures: 0,
            not_before: None,
            waiting: Vec::new(),
        }
    }

    /// Returns `true` if this state can be discarded.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        self.connections.is_empty() && !self.dialling && self.may_dial(now)
    }

    /// Returns `true` if the backoff after the last failed dial has passed.
    pub(super) fn may_dial(&self, now: Instant) -> bool {
        self.not_before.is_none_or(|at| at <= now)
    }

    /// Returns `true` if a dial that fails now shows that the broken connection was a failure of the peer.
    pub(super) fn confirms_loss(&mut self, now: Instant) -> bool {
        self.broke_at.take().is_some_and(|at| now < at + QUICK_FAILURE)
    }

    /// Records a failed dial and starts the backoff.
    pub(super) fn dial_failed(&mut self, now: Instant) {
        self.dialling = false;
        let pause = BACKOFF_FIRST.saturating_mul(1 << self.failures.min(10)).min(BACKOFF_MAX);
        self.failures = self.failures.saturating_add(1);
        self.not_before = Some(now + pause);
        self.waiting.clear();
    }

    /// Returns the newest connection inside or outside the tunnel.
    pub(super) fn newest(&self, is_in_tunnel: bool) -> Option<PeerConnection> {
        self.connections.iter().rfind(|connection| connection.is_in_tunnel == is_in_tunnel).copied()
    }

    /// Returns the connection for new streams.
    pub(super) fn best(&self) -> Option<ConnectionId> {
        Some(self.newest(self.prefers_tunnel).or_else(|| self.newest(!self.prefers_tunnel))?.id)
    }

    /// Records a connection. If there are now more than two of its kind, returns the oldest for the caller to close.
    pub(super) fn connected(&mut self, new: PeerConnection) -> Option<ConnectionId> {
        self.dialling = false;
        self.broke_at = None;
        self.failures = 0;
        self.not_before = None;
        self.connections.push(new);

        let oldest = self.connections.iter().filter(|old| old.is_in_tunnel == new.is_in_tunnel).nth_back(2)?.id;
        self.disconnected(oldest);
        Some(oldest)
    }

    /// Removes a connection that has ended, and returns `true` if it was the last. Returns `false` for a connection
    /// that this node closed, because that connection was already removed.
    pub(super) fn disconnected(&mut self, connection: ConnectionId) -> bool {
        let before = self.connections.len();
        self.connections.retain(|known| known.id != connection);
        self.connections.len() < before && self.connections.is_empty()
    }

    /// Queues a stream request until a connection is established. If the queue is full, drops the request.
    pub(super) fn wait(&mut self, protocol: StreamProtocol, reply: OpenReply) {
        self.waiting.retain(|(_, reply)| !reply.is_closed());
        if self.waiting.len() < WAITING_MAX {
            self.waiting.push((protocol, reply));
        }
    }

    /// Removes and returns the queued stream requests.
    pub(super) fn take_waiting(&mut self) -> Vec<(StreamProtocol, OpenReply)> {
        std::mem::take(&mut self.waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn direct(id: ConnectionId) -> PeerConnection {
        PeerConnection { id, address: SocketAddr::from(([127, 0, 0, 1], 1)), is_in_tunnel: false }
    }

    #[test]
    fn direct_connections_do_not_replace_the_tunnel() {
        let mut state = PeerState::new(Arc::new(SendQueue::new()));
        let ids = [1, 2, 3].map(ConnectionId::new_unchecked);
        state.connected(PeerConnection { is_in_tunnel: true, ..direct(ids[0]) });
        assert_eq!(state.best(), Some(ids[0]));

        assert_eq!([ids[1], ids[2]].map(|id| state.connected(direct(id))), [None; 2]);
        assert_eq!(state.best(), Some(ids[2]));
        state.prefers_tunnel = true;
        assert_eq!(state.best(), Some(ids[0]));
    }

    #[test]
    fn backoff_grows_and_resets_on_connect() {
        let mut state = PeerState::new(Arc::new(SendQueue::new()));
        let now = Instant::now();
        assert!(state.may_dial(now));

        state.dial_failed(now);
        assert!(!state.may_dial(now));
        assert!(state.may_dial(now + BACKOFF_FIRST));

        for _ in 0..100 {
            state.dial_failed(now);
        }
        assert!(!state.may_dial(now + BACKOFF_MAX / 2));
        assert!(state.may_dial(now + BACKOFF_MAX));

        state.connected(direct(ConnectionId::new_unchecked(1)));
        assert!(state.may_dial(now));
    }

    #[test]
    fn only_a_quick_failure_confirms_a_loss() {
        let mut state = PeerState::new(Arc::new(SendQueue::new()));
        let now = Instant::now();

        state.broke_at = Some(now);
        assert!(!state.confirms_loss(now + QUICK_FAILURE));

        state.broke_at = Some(now);
        assert!(state.confirms_loss(now));
        assert!(!state.confirms_loss(now), "a loss is reported once");
    }

    #[test]
    fn third_connection_replaces_the_oldest() {
        let mut state = PeerState::new(Arc::new(SendQueue::new()));
        let ids = [1, 2, 3].map(ConnectionId::new_unchecked);
        assert_eq!(state.connected(direct(ids[0])), None);
        assert_eq!(state.connected(direct(ids[1])), None);
        assert_eq!(state.connected(direct(ids[2])), Some(ids[0]));

        assert!(!state.disconnected(ids[0]), "this connection was already replaced");
        assert!(!state.disconnected(ids[1]));
        assert!(state.disconnected(ids[2]));
        assert!(!state.disconnected(ids[2]), "the last disconnect is reported only once");
    }
}
