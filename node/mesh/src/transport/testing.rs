//! A node on a loopback socket, for the tests of this crate and the crates above it.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::NodeId;
use shoal_cluster::intent::trust::credentials::Trust;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::wire::extension::FORMAT;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::duplicates::DuplicateNodes;
use super::{Transport, TransportEvent};
use crate::identity::admission::{self, Admits, MemberDirectory, Refusal};
use crate::identity::locked::UnlockKey;
use crate::identity::{Identity, NodeKey, Role, Token};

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
pub(super) struct OneName(pub(super) NodeId, pub(super) SocketAddr);

impl MemberDirectory for OneName {
    fn format(&self) -> u16 {
        FORMAT
    }

    fn name_taken(&self, name: &str, node: &NodeId) -> bool {
        name == "taken" && *node != self.0
    }

    fn is_removed(&self, _: &NodeId) -> bool {
        false
    }

    fn members(&self) -> Vec<(NodeId, Vec<SocketAddr>)> {
        vec![(self.0, vec![self.1])]
    }

    fn admits(&self) -> Admits {
        Admits::ByFiles
    }

    fn admit(&self, _: NodeId, _: Plain) -> futures::future::BoxFuture<'_, Result<Arc<Trust>, Refusal>> {
        unreachable!("this directory admits with the identity files")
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
        let directory = Arc::new(OneName(identity.node_id(), transport.listen_address()));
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
        self.identity.token(Role::Manager).expect("a manager")
    }

    pub fn knows(&self, others: &[&Self]) {
        self.transport.set_addresses(others.iter().map(|other| (other.id(), vec![other.address()])).collect());
    }
}
