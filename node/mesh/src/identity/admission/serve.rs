//! The server side of admission.
//!
//! The transport passes in TLS connections from joining nodes. Each node receives one response, which contains either
//! its certificate and a list of members, or the reason for the refusal. Both outcomes are logged.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use futures::AsyncWriteExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use shoal_cluster::id::NodeId;
use shoal_cluster::intent::trust::credentials::{Token, Trust};
use shoal_cluster::signer::vault::Plain;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, info, warn};

use super::{
    ADDRESSES_MAX, AdmissionRequest, AdmissionResponse, CLOCK_BOUND, Certified, Joiner, MEMBERS_MAX, REQUEST_BYTES_MAX,
    ReadError, Refusal, STEP_TIMEOUT, VERSION, is_name, read_value, unlock, write_value,
};
use crate::identity::locked::UnlockKey;
use crate::identity::{Identity, Role, authority};
use shoal_api::timestamp::now_ms;

/// Maximum number of queued connections. Further connections are closed. Requests are handled concurrently.
const WAITING_MAX: usize = 64;
/// Rate limit for each client address.
const ATTEMPTS_PER_SECOND: u32 = 5;
/// Maximum number of addresses that the rate limiter tracks.
const COUNTED_MAX: usize = 1024;

/// The cluster state that admission needs. Several tasks call these methods, so they must not block.
pub trait MemberDirectory: Send + Sync + 'static {
    /// Returns `true` if a node other than `node` is named `name`.
    fn name_taken(&self, name: &str, node: &NodeId) -> bool;
    /// Returns `true` if the node was permanently removed from the cluster.
    fn is_removed(&self, node: &NodeId) -> bool;
    /// Returns the members to send to a new node, beginning with this node.
    fn members(&self) -> Vec<(NodeId, Vec<SocketAddr>)>;
    /// Returns the format that a new node must be able to read.
    fn format(&self) -> u16;
    /// Returns the tokens and the root with which this node admits other nodes, or `None` if it is not a manager.
    fn trust(&self) -> Option<Arc<Trust>>;
    /// Asks the core to admit a node, and returns the updated trust state.
    fn admit(&self, node: NodeId, secret: Plain) -> BoxFuture<'_, Result<Arc<Trust>, Refusal>>;
    /// Returns the unlock keys to try for a node. Returns none unless the node is a manager listed at `address`.
    fn unlock_keys(&self, node: &NodeId, address: IpAddr) -> Vec<UnlockKey>;
}

/// Creates the queue from the transport to [`serve`].
pub fn channel() -> (mpsc::Sender<Joiner>, mpsc::Receiver<Joiner>) {
    mpsc::channel(WAITING_MAX)
}

/// Handles joining nodes until the transport stops.
pub async fn serve(identity: Arc<Identity>, directory: Arc<dyn MemberDirectory>, mut joiners: mpsc::Receiver<Joiner>) {
    let attempts = Arc::new(Mutex::new(Attempts::default()));
    let mut handlers = JoinSet::new();
    while let Some(joiner) = joiners.recv().await {
        while handlers.try_join_next().is_some() {}

        let identity = identity.clone();
        let directory = directory.clone();
        let attempts = attempts.clone();
        handlers.spawn(async move { handle_joiner(&identity, &*directory, joiner, &attempts).await });
    }
}

/// Reads one request, sends the response and logs the outcome.
#[tracing::instrument(level = "debug", name = "admission", skip_all, fields(address = %joiner.address))]
async fn handle_joiner(
    identity: &Identity,
    directory: &dyn MemberDirectory,
    mut joiner: Joiner,
    attempts: &Mutex<Attempts>,
) {
    let address = joiner.address;
    if joiner.is_locked {
        let is_allowed = attempts.lock().allow(address.ip(), Instant::now());
        if is_allowed {
            unlock::serve(directory, joiner).await;
        }
        return;
    }

    let reading = timeout(STEP_TIMEOUT, read_value::<AdmissionRequest, REQUEST_BYTES_MAX>(&mut joiner.stream));
    let read = tokio::select! {
            read = reading => read,
    () = joiner.permit.lost() => return debug!(%address, "closed a silent admission connection to make room"),
        };

    let version = match &read {
        Ok(Ok((_, version)) | Err(ReadError::Version(version))) => *version,
        _ => VERSION,
    };
    let decision = match read {
        Ok(Ok(_)) if !attempts.lock().allow(address.ip(), Instant::now()) => Err(Refusal::TooMany),
        Ok(Ok((request, _))) if version > directory.format() => decide(identity, directory, &request, address).await,
        Ok(Ok(_) | Err(ReadError::Version(_))) => Err(Refusal::Version { ours: directory.format() + 1 }),
        Ok(Err(ReadError::Unreadable)) => Err(Refusal::BadRequest),
        Ok(Err(ReadError::Io(error))) => {
            debug!(%address, %error, "a joining node disconnected without sending a request");
            return;
        }
        Err(_) => {
            debug!(%address, "timed out waiting for the request of a joining node");
            return;
        }
    };

    let answer = match decision {
        Ok(answer) => answer,
        Err(refusal) => {
            warn!(%address, reason = %refusal, "refused to admit a node");
            AdmissionResponse::Refused(refusal)
        }
    };

    let sent = timeout(STEP_TIMEOUT, async {
        write_value(&mut joiner.stream, version.min(VERSION), &answer).await?;
        joiner.stream.close().await
    });
    if !matches!(sent.await, Ok(Ok(()))) {
        debug!(%address, "a joining node disconnected before the response was sent");
    }
}

/// Admits or refuses a node. The secret is checked first, so that a client without it learns nothing else.
async fn decide(
    identity: &Identity,
    directory: &dyn MemberDirectory,
    request: &AdmissionRequest,
    address: SocketAddr,
) -> Result<AdmissionResponse, Refusal> {
    let trust = directory.trust().ok_or(Refusal::NotManager)?;
    // This manager has only just joined or upgraded, and does not have the root yet.
    if trust.root().is_none() {
        return Err(Refusal::Internal);
    }

    let wall_ms = now_ms();
    let id = Token::id_of(&request.secret);
    let token = trust.tokens().find(|token| token.id == id && trust.is_valid(token, wall_ms));
    let role = if token.ok_or(Refusal::WrongToken)?.manager { Role::Manager } else { Role::Worker };

    check_clock(request.wall_ms, wall_ms)?;
    if !is_name(&request.name) {
        return Err(Refusal::BadName);
    }
    let node = authority::requester(&request.signing_request).map_err(|_| Refusal::BadRequest)?;
    if directory.is_removed(&node) {
        return Err(Refusal::Removed);
    }
    if directory.name_taken(&request.name, &node) {
        return Err(Refusal::NameTaken { name: request.name.clone() });
    }

    let trust = directory.admit(node, Plain(request.secret.into())).await?;
    let (own, root) = trust
        .certificate(&node)
        .zip(trust.root())
        .filter(|(own, root)| own.root == root.id())
        .ok_or(Refusal::Internal)?;

    info!(%address, %node, name = request.name, role = role.as_str(), "admitted a node");
    Ok(AdmissionResponse::Certified(Box::new(Certified {
        leaf: own.leaf.clone(),
        ca: identity.ca().to_vec(),
        root: root.certificate.clone(),
        members: members_of(directory),
    })))
}

fn members_of(directory: &dyn MemberDirectory) -> Vec<(NodeId, Vec<SocketAddr>)> {
    let mut members = directory.members();
    members.truncate(MEMBERS_MAX);
    for (_, addresses) in &mut members {
        addresses.truncate(ADDRESSES_MAX);
    }
    members
}

fn check_clock(theirs_ms: u64, ours_ms: u64) -> Result<(), Refusal> {
    let ahead_ms = i128::from(theirs_ms) - i128::from(ours_ms);
    if ahead_ms.unsigned_abs() <= CLOCK_BOUND.as_millis() {
        return Ok(());
    }
    let ahead_ms = i64::try_from(ahead_ms).unwrap_or(if ahead_ms < 0 { i64::MIN } else { i64::MAX });
    Err(Refusal::Clock { ahead_ms, bound_s: CLOCK_BOUND.as_secs() })
}

/// A rate limiter for each client address, which prevents brute-force guessing of a secret.
#[derive(Default)]
struct Attempts(HashMap<IpAddr, (Instant, u32)>);

impl Attempts {
    fn allow(&mut self, address: IpAddr, now: Instant) -> bool {
        let fresh = |since: Instant| now.duration_since(since).as_secs() == 0;
        if self.0.len() >= COUNTED_MAX {
            self.0.retain(|_, (since, _)| fresh(*since));
        }
        if self.0.len() >= COUNTED_MAX && !self.0.contains_key(&address) {
            return false;
        }

        let (since, count) = self.0.entry(address).or_insert((now, 0));
        if !fresh(*since) {
            *since = now;
            *count = 0;
        }
        *count += 1;
        *count <= ATTEMPTS_PER_SECOND
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn attempts_are_rate_limited_per_address() {
        let mut attempts = Attempts::default();
        let now = Instant::now();
        let address = IpAddr::from([192, 0, 2, 1]);
        for _ in 0..ATTEMPTS_PER_SECOND {
            assert!(attempts.allow(address, now));
        }

        assert!(!attempts.allow(address, now));
        assert!(attempts.allow(IpAddr::from([192, 0, 2, 2]), now));
        assert!(attempts.allow(address, now + Duration::from_secs(1)));
    }

    #[test]
    fn tracked_addresses_are_limited() {
        let mut attempts = Attempts::default();
        let now = Instant::now();
        for number in 0..5000u32 {
            attempts.allow(IpAddr::from(number.to_be_bytes()), now);
        }

        assert!(attempts.0.len() <= COUNTED_MAX);
        assert!(attempts.allow(IpAddr::from([9, 9, 9, 9]), now + Duration::from_secs(2)));
    }

    #[test]
    fn clocks_may_differ_by_a_minute() {
        assert_eq!(check_clock(100_000, 160_000), Ok(()));
        assert_eq!(check_clock(160_000, 100_000), Ok(()));
        let refusal = check_clock(0, 3_600_000).expect_err("an hour is too much");
        assert!(refusal.to_string().contains("3600 s behind the cluster's"), "{refusal}");
        assert!(check_clock(u64::MAX, 0).is_err());
    }
}
