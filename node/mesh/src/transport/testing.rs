//! A node on a loopback socket, for the tests of this crate and the crates above it.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::trust::credentials::Trust;
use shoal_cluster::membership::member::{self, NodeMeta};
use shoal_cluster::name::Name;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::wire::extension::FORMAT;
use shoal_cluster::{Cluster, Command, Config, Instant, NodeId, Now, TrustCommand};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::duplicates::DuplicateNodes;
use super::{Transport, TransportEvent};
use crate::identity::admission::{self, MemberDirectory, Refusal};
use crate::identity::locked::UnlockKey;
use crate::identity::{Identity, NodeKey, Role, Secret, Token};

/// A generous timeout that only turns a hang into a failure.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const LOOPBACK: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A test node with an identity, a transport and an admission server.
pub struct Node {
    pub identity: Arc<Identity>,
    pub transport: Transport,
    pub events: mpsc::Receiver<TransportEvent>,
    pub duplicates: Arc<DuplicateNodes>,
    pub(super) _data: tempfile::TempDir,
}

/// A member directory with a single member, in which the name `taken` is in use.
struct OneName {
    node: NodeId,
    address: SocketAddr,
    /// The core that issues certificates. Only the founder has one.
    core: Option<Mutex<Cluster>>,
}

impl OneName {
    fn new(identity: &Identity, address: SocketAddr) -> Self {
        let node = identity.node_id();
        let signer = identity.signer().expect("a signer");
        if !signer.is_manager() {
            return Self { node, address, core: None };
        }

        let meta = NodeMeta::new(Name::new(identity.name()).expect("a name"), address, member::Role::Manager);
        let config = Config::new(identity.ca_fingerprint(), 1, meta, Vec::new(), signer);
        let core = Cluster::restore(node, config, [1; 32], now(), std::iter::empty()).expect("starts");
        Self { node, address, core: Some(Mutex::new(core)) }
    }
}

fn now() -> Now {
    Now { mono: Instant::default(), wall_ms: now_ms() }
}

/// Returns a join token with which the founder `identity` has created its cluster.
pub(crate) fn first_token(identity: &Identity, role: Role) -> Token {
    let credentials = identity.signer().expect("a signer").initial_credentials().expect("the founder");
    let secret = if role == Role::Manager { &credentials.manager } else { &credentials.worker };
    let secret: [u8; 16] = secret.0[..].try_into().expect("a secret has 16 bytes");
    Token { fingerprint: identity.ca_fingerprint(), secret: Secret::from(secret) }
}

impl MemberDirectory for OneName {
    fn format(&self) -> u16 {
        FORMAT
    }

    fn name_taken(&self, name: &str, node: &NodeId) -> bool {
        name == "taken" && *node != self.node
    }

    fn is_removed(&self, _: &NodeId) -> bool {
        false
    }

    fn members(&self) -> Vec<(NodeId, Vec<SocketAddr>)> {
        vec![(self.node, vec![self.address])]
    }

    fn trust(&self) -> Option<Arc<Trust>> {
        Some(Arc::clone(&self.core.as_ref()?.lock().views().trust))
    }

    fn admit(&self, node: NodeId, secret: Plain) -> BoxFuture<'_, Result<Arc<Trust>, Refusal>> {
        let mut core = self.core.as_ref().expect("only the founder admits nodes").lock();
        core.apply(now(), Command::Trust(TrustCommand::Admit { node, secret })).expect("the token was checked");
        Box::pin(std::future::ready(Ok(Arc::clone(&core.views().trust))))
    }

    fn unlock_keys(&self, _: &NodeId, _: std::net::IpAddr) -> Vec<UnlockKey> {
        Vec::new()
    }
}

impl Node {
    pub(super) fn start(identity: Identity, data: tempfile::TempDir) -> Self {
        Self::start_on(Arc::new(identity), data, LOOPBACK)
    }

    pub(super) fn start_on(identity: Arc<Identity>, data: tempfile::TempDir, listen: SocketAddr) -> Self {
        let (joiners, queue) = admission::channel();
        let duplicates = Arc::new(DuplicateNodes::default());
        let (transport, events) = Transport::start(&identity, listen, joiners, duplicates.clone()).expect("starts");
        let directory = Arc::new(OneName::new(&identity, transport.listen_address()));
        tokio::spawn(admission::serve(identity.clone(), directory, queue));
        Self { identity, transport, events, duplicates, _data: data }
    }

    pub fn founder() -> Self {
        let data = tempfile::tempdir().expect("tempdir");
        Self::start(
            Identity::create_cluster(data.path(), "founder", Default::default()).expect("creates a cluster"),
            data,
        )
    }

    /// Joins through the admission protocol and starts the node.
    pub async fn joined(seed: &Self, name: &str) -> Self {
        let key = NodeKey::generate();
        let token = seed.token();
        let joining = [seed.seed()];
        let joining = admission::join_any(&joining, &token, &key, name, |_, _| {});
        let admitted = timeout(TIMEOUT, joining).await.expect("in time").expect("admitted");

        let data = tempfile::tempdir().expect("tempdir");
        Self::start(Identity::adopt(data.path(), name, key, &admitted).expect("adopts"), data)
    }

    pub fn id(&self) -> NodeId {
        self.identity.node_id()
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.transport.listen_address()
    }

    pub(super) fn seed(&self) -> String {
        self.address().to_string()
    }

    pub(super) fn token(&self) -> Token {
        first_token(&self.identity, Role::Manager)
    }

    pub fn knows(&self, others: &[&Self]) {
        self.transport.set_addresses(others.iter().map(|other| (other.id(), vec![other.address()])).collect());
    }
}
