//! The record that each node keeps of every member.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::name::Name;
use crate::signer::{KeyHolder, Signature, Signer};
use crate::wire;
use crate::wire::extension::FORMAT;

/// This node's view of one member. Records form a join semilattice over `(incarnation, state)`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: NodeId,
    /// Only the member itself increases this, to refute a suspicion or to change its [`NodeMeta`].
    pub incarnation: u64,
    pub state: MemberState,
    /// The metadata that the member announced with this incarnation.
    #[serde(with = "shared")]
    pub meta: Arc<NodeMeta>,
}

/// Encodes an `Arc<NodeMeta>` exactly like a `NodeMeta`.
mod shared {
    use serde::{Deserializer, Serializer};

    use super::{Arc, Deserialize, NodeMeta, Serialize};

    pub(super) fn serialize<S: Serializer>(meta: &Arc<NodeMeta>, serializer: S) -> Result<S::Ok, S::Error> {
        NodeMeta::serialize(meta, serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<NodeMeta>, D::Error> {
        NodeMeta::deserialize(deserializer).map(Arc::new)
    }
}

impl Member {
    /// Returns `true` if the member has announced that it stops. A member that was removed has left without doing so.
    pub(crate) fn has_shut_down(&self) -> bool {
        self.state == MemberState::Left && self.meta.leaving
    }

    /// Returns `true` if this record wins over `other` when the two are merged.
    ///
    /// All nodes use the same total order: incarnation, then state, then metadata. The metadata differs at equal
    /// incarnations only if a node has lost its disk, and that node then increases its incarnation.
    pub fn supersedes(&self, other: &Self) -> bool {
        let order = (self.incarnation, self.state).cmp(&(other.incarnation, other.state));
        order.then_with(|| self.meta.key().cmp(&other.meta.key())).is_gt()
    }

    /// Returns `true` if the member's role is valid. A manager must prove that it holds the shared manager key.
    pub fn has_valid_role(&self, signer: &dyn Signer) -> bool {
        match (self.meta.role, &self.meta.proof) {
            (Role::Worker, None) => true,
            (Role::Manager, Some(proof)) => signer.verify(&KeyHolder::Managers, &role_statement(&self.id), proof),
            (Role::Worker, Some(_)) | (Role::Manager, None) => false,
        }
    }
}

/// Returns the statement that a manager signs to prove its role.
fn role_statement(node: &NodeId) -> Vec<u8> {
    wire::encode(&("manager", node))
}

/// The state of a member. At equal incarnations, the later variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MemberState {
    Alive,
    /// The member has missed a probe and has until the suspicion timeout to refute. It is still treated as up.
    Suspect,
    /// The member did not refute in time. It is still probed at a low rate and can return with a higher incarnation.
    Down,
    /// The member has left. It can return with a higher incarnation.
    Left,
}

impl MemberState {
    /// Returns `true` if tasks may be placed on a member in this state.
    pub fn is_up(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

/// The metadata that a node announces about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeMeta {
    /// The node's name. Admission ensures that it is unique.
    pub name: Name,
    /// The TCP address for gossip and admission.
    pub gossip: SocketAddr,
    /// The UDP address of the tunnel.
    pub tunnel: SocketAddr,
    /// Whether the node holds the shared manager key. The role log decides the role that views show.
    pub role: Role,
    /// The proof of the manager role, signed with the shared manager key. The core sets this field.
    pub proof: Option<Signature>,
    /// The newest format that the node supports.
    pub wire_version: u16,
    /// The same as `wire_version`. This release does not read it, but it is part of the stored and hashed record.
    pub plan_version: u16,
    /// The version of the node's binary, such as `0.1.0`.
    pub software: String,
    /// The host's operating system, such as `linux`.
    pub os: String,
    /// The host's architecture in OCI notation, such as `amd64`.
    pub architecture: String,
    /// The host's CPU capacity, in billionths of a CPU.
    pub nano_cpus: u64,
    pub memory_bytes: u64,
    /// The labels that the node was started with. Constraints and preferences refer to them as `engine.labels`.
    pub labels: BTreeMap<String, String>,
    /// Whether the node is about to leave. It gets no new tasks, and other nodes start replacements for its tasks
    /// before these are stopped.
    pub leaving: bool,
    /// Whether the node counts towards the majority for fenced services ([`super::majority`]). The core sets this
    /// field.
    pub counts: bool,
    /// Identifies the node's current start, to which its writes and its report belong. The core sets this field.
    pub epoch: u64,
}

impl NodeMeta {
    /// Creates metadata for this release, with one address for gossip and the tunnel and no details of the host.
    pub fn new(name: Name, address: SocketAddr, role: Role) -> Self {
        Self {
            name,
            gossip: address,
            tunnel: address,
            role,
            proof: None,
            wire_version: FORMAT,
            plan_version: FORMAT,
            software: String::new(),
            os: String::new(),
            architecture: String::new(),
            nano_cpus: 0,
            memory_bytes: 0,
            labels: BTreeMap::new(),
            leaving: false,
            counts: false,
            epoch: 0,
        }
    }

    /// Adds the proof of the manager role if this is a manager's metadata.
    pub fn prove(&mut self, id: &NodeId, signer: &dyn Signer) {
        self.proof = (self.role == Role::Manager).then(|| signer.sign(&KeyHolder::Managers, &role_statement(id)));
    }

    /// Returns a sort key that covers all fields. Names are compared case-sensitively.
    pub(super) fn key(&self) -> impl Ord + '_ {
        (
            (self.name.as_str(), self.gossip, self.tunnel, self.role, self.proof, self.wire_version, self.plan_version),
            (self.software.as_str(), self.os.as_str(), self.architecture.as_str(), self.nano_cpus, self.memory_bytes),
            (&self.labels, self.leaving, self.counts, self.epoch),
        )
    }

    /// Appends an encoding for hashing. It is the same on every node, and different metadata never encodes the same.
    pub(super) fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend((self.labels.len() as u64).to_be_bytes());
        let labels = self.labels.iter().flat_map(|(key, value)| [key.as_str(), value.as_str()]);
        for text in [self.name.as_str(), &self.software, &self.os, &self.architecture].into_iter().chain(labels) {
            bytes.extend((text.len() as u64).to_be_bytes());
            bytes.extend(text.as_bytes());
        }

        for address in [self.gossip, self.tunnel] {
            let (kind, octets) = match address.ip() {
                IpAddr::V4(v4) => (4, v4.to_ipv6_mapped().octets()),
                IpAddr::V6(v6) => (6, v6.octets()),
            };
            bytes.push(kind);
            bytes.extend(octets);
            bytes.extend(address.port().to_be_bytes());
        }

        bytes.push(match self.role {
            Role::Manager => 0,
            Role::Worker => 1,
        });
        bytes.extend(self.proof.iter().flat_map(Signature::bytes));
        bytes.extend(self.wire_version.to_be_bytes());
        bytes.extend(self.plan_version.to_be_bytes());
        bytes.extend(self.nano_cpus.to_be_bytes());
        bytes.extend(self.memory_bytes.to_be_bytes());
        bytes.extend([u8::from(self.leaving), u8::from(self.counts)]);
        bytes.extend(self.epoch.to_be_bytes());
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// A manager can write intent and admit nodes. All managers are equal.
    Manager,
    /// A worker only runs tasks.
    Worker,
}

/// The ids and addresses of some members, through which a new node finds the cluster.
pub type Contacts = Vec<(NodeId, SocketAddr)>;
