//! The admitting side: decides on each joiner's request and answers once.
//!
//! Input: TLS streams from the transport. Output: a certificate and the way into the shoal, or a reason, and a log
//! line.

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
use tracing::{debug, error, info, warn};

use super::{
    ADDRESSES_MAX, AdmissionRequest, AdmissionResponse, CLOCK_BOUND, Certified, Grant, Joiner, MEMBERS_MAX,
    REQUEST_BYTES_MAX, ReadError, Refusal, STEP_TIMEOUT, VERSION, VERSION_FIRST, is_name, read_value, unlock,
    write_value,
};
use crate::identity::locked::UnlockKey;
use crate::identity::{Identity, Role, Secret, authority};
use shoal_api::timestamp::now_ms;

/// Joiners that may wait; more are turned away. They do not wait for each other.
const WAITING_MAX: usize = 64;
/// Attempts of one address per second.
const ATTEMPTS_PER_SECOND: u32 = 5;
/// Addresses whose attempts are counted at a time.
const COUNTED_MAX: usize = 1024;

/// The members, as admission needs to know them. Called from several tasks; must not block.
pub trait MemberDirectory: Send + Sync + 'static {
    /// Returns `true` if a node other than `node` is called `name`.
    fn name_taken(&self, name: &str, node: &NodeId) -> bool;
    /// Returns `true` if a node is out of the shoal for good.
    fn is_removed(&self, node: &NodeId) -> bool;
    /// Returns the members to tell a new node about, this node first.
    fn members(&self) -> Vec<(NodeId, Vec<SocketAddr>)>;
    /// Returns the format that a new node must be able to read.
    fn format(&self) -> u16;
    /// Returns by what this node admits others.
    fn admits(&self) -> Admits;
    /// Has the core admit a node, and returns trust as it is then.
    fn admit(&self, node: NodeId, secret: Plain) -> BoxFuture<'_, Result<Arc<Trust>, Refusal>>;
    /// Returns the keys that may have locked a node, if it is a manager and listed at this address.
    fn unlock_keys(&self, node: &NodeId, address: IpAddr) -> Vec<UnlockKey>;
}

/// By what a node admits others.
#[derive(Debug)]
pub enum Admits {
    /// By the files of its identity, before format 5.
    ByFiles,
    /// By what is in intent.
    ByIntent(Arc<Trust>),
    /// It is no manager.
    Nobody,
}

/// Returns the queue between the transport's port and [`serve`].
pub fn channel() -> (mpsc::Sender<Joiner>, mpsc::Receiver<Joiner>) {
    mpsc::channel(WAITING_MAX)
}

/// Answers joiners until the transport ends.
pub async fn serve(identity: Arc<Identity>, directory: Arc<dyn MemberDirectory>, mut joiners: mpsc::Receiver<Joiner>) {
    let attempts = Arc::new(Mutex::new(Attempts::default()));
    let mut handlers = JoinSet::new();
    while let Some(joiner) = joiners.recv().await {
        while handlers.try_join_next().is_some() {}
        let (identity, directory, attempts) = (identity.clone(), directory.clone(), attempts.clone());
        handlers.spawn(async move { handle_joiner(&identity, &*directory, joiner, &attempts).await });
    }
}

/// Reads the request, answers it and says in the log how it went.
async fn handle_joiner(
    identity: &Identity,
    directory: &dyn MemberDirectory,
    mut joiner: Joiner,
    attempts: &Mutex<Attempts>,
) {
    let address = joiner.address;
    if joiner.is_locked {
        let is_allowed = attempts.lock().allow(address.ip(), Instant::now());
        return if is_allowed {
            unlock::serve(directory, joiner).await
        };
    }
    let reading = timeout(STEP_TIMEOUT, read_value::<AdmissionRequest, REQUEST_BYTES_MAX>(&mut joiner.stream));
    let read = tokio::select! {
        read = reading => read,
        () = joiner.place.lost() => return debug!(%address, "a joiner that sent no request made way for others"),
    };
    let version = read.as_ref().ok().and_then(|read| read.as_ref().ok()).map_or(VERSION_FIRST, |(_, version)| *version);
    let decision = match read {
        Ok(Ok(_)) if !attempts.lock().allow(address.ip(), Instant::now()) => Err(Refusal::TooMany),
        Ok(Ok(_)) if version <= directory.format() => Err(Refusal::Version { ours: directory.format() + 1 }),
        Ok(Ok((request, _))) => decide(identity, directory, &request, address).await,
        Ok(Err(ReadError::Version(_))) => Err(Refusal::Version { ours: VERSION }),
        Ok(Err(ReadError::Unreadable)) => Err(Refusal::BadRequest),
        Ok(Err(ReadError::Io(error))) => {
            debug!(%address, %error, "a joiner left without a request");
            return;
        }
        Err(_) => {
            debug!(%address, "a joiner sent no request in time");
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
        debug!(%address, "a joiner left before its answer");
    }
}

/// Admits or refuses. The secret is checked first: without it nothing else is revealed.
async fn decide(
    identity: &Identity,
    directory: &dyn MemberDirectory,
    request: &AdmissionRequest,
    address: SocketAddr,
) -> Result<AdmissionResponse, Refusal> {
    let (admits, wall_ms) = (directory.admits(), now_ms());
    let role = match &admits {
        Admits::ByFiles if identity.authority.is_some() => identity.role_for(&Secret::from(request.secret)),
        // A manager that has joined a moment ago.
        Admits::ByIntent(trust) if trust.root().is_none() => return Err(Refusal::Internal),
        Admits::ByIntent(trust) => {
            let id = Token::id_of(&request.secret);
            let token = trust.tokens().find(|token| token.id == id && trust.is_valid(token, wall_ms));
            token.map(|token| if token.manager { Role::Manager } else { Role::Worker })
        }
        Admits::ByFiles | Admits::Nobody => return Err(Refusal::NotManager),
    };
    let role = role.ok_or(Refusal::WrongToken)?;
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
    let (ca, members) = (identity.ca().to_vec(), members_of(directory));
    let answer = if matches!(admits, Admits::ByFiles) {
        let (_, leaf) = identity.issue(&request.signing_request, role).map_err(|error| {
            error!(%address, %error, "cannot issue a certificate");
            Refusal::Internal
        })?;
        let authority = identity.authority().filter(|_| role == Role::Manager);
        let authority = authority.map(|a| (a.ca_key, a.secrets.manager.bytes(), a.secrets.worker.bytes()));
        let data_key = identity.data_key.ok_or(Refusal::Internal)?.0;
        AdmissionResponse::Admitted(Box::new(Grant { leaf: leaf.to_vec(), ca, authority, data_key, members, wall_ms }))
    } else {
        let trust = directory.admit(node, Plain(request.secret.into())).await?;
        let (own, root) = trust
            .certificate(&node)
            .zip(trust.root())
            .filter(|(own, root)| own.root == root.id())
            .ok_or(Refusal::Internal)?;
        AdmissionResponse::Certified(Box::new(Certified {
            leaf: own.leaf.clone(),
            ca,
            root: root.certificate.clone(),
            members,
        }))
    };
    info!(%address, %node, name = request.name, role = role.as_str(), "admitted a node");
    Ok(answer)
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

/// Counts attempts by address and second, so that a secret cannot be guessed by trying.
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
            (*since, *count) = (now, 0);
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
    fn an_address_may_try_a_few_times_a_second() {
        let (mut attempts, now) = (Attempts::default(), Instant::now());
        let address = IpAddr::from([192, 0, 2, 1]);
        for _ in 0..ATTEMPTS_PER_SECOND {
            assert!(attempts.allow(address, now));
        }
        assert!(!attempts.allow(address, now));
        assert!(attempts.allow(IpAddr::from([192, 0, 2, 2]), now));
        assert!(attempts.allow(address, now + Duration::from_secs(1)));
    }

    #[test]
    fn a_flood_from_many_addresses_is_bounded() {
        let (mut attempts, now) = (Attempts::default(), Instant::now());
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
        assert!(refusal.to_string().contains("3600 s behind the shoal's"), "{refusal}");
        assert!(check_clock(u64::MAX, 0).is_err());
    }
}
