//! Members: the record that every node has of every other.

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

/// One member as this node sees it: a join semilattice over `(incarnation, state)`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's id.
    pub id: NodeId,
    /// Raised only by the member itself, to refute a suspicion or to change its [`NodeMeta`].
    pub incarnation: u64,
    /// Whether it is up.
    pub state: MemberState,
    /// What the member says of itself; belongs to `incarnation`.
    #[serde(with = "shared")]
    pub meta: Arc<NodeMeta>,
}

/// Encodes a shared meta like one that is not shared.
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
    /// Returns `true` if this is later than `other` in the total order that all nodes join members by: incarnation,
    /// then state, then meta (which differs at equal incarnations only if a node lost its disk; it then raises its
    /// own).
    pub fn supersedes(&self, other: &Self) -> bool {
        let order = (self.incarnation, self.state).cmp(&(other.incarnation, other.state));
        order.then_with(|| self.meta.key().cmp(&other.meta.key())).is_gt()
    }

    /// Returns `true` if its role is proven: a manager must prove that it holds the managers' key.
    pub fn has_its_role(&self, signer: &dyn Signer) -> bool {
        match (self.meta.role, &self.meta.proof) {
            (Role::Worker, None) => true,
            (Role::Manager, Some(proof)) => signer.verify(&KeyHolder::Managers, &role_statement(&self.id), proof),
            (Role::Worker, Some(_)) | (Role::Manager, None) => false,
        }
    }
}

/// Returns what a manager signs to prove that it is one.
fn role_statement(node: &NodeId) -> Vec<u8> {
    wire::encode(&("manager", node))
}

/// Whether a member is up; at equal incarnations the later state here wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MemberState {
    /// It answers.
    Alive,
    /// It missed a probe and has until the suspicion timeout to refute. Still counted as up.
    Suspect,
    /// It did not refute in time. It is probed at a slow rate, without end, and comes back with a greater incarnation.
    Down,
    /// It left. It comes back in the same way.
    Left,
}

impl MemberState {
    /// Returns `true` if tasks may be placed on such a member.
    pub fn is_up(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

/// What a node tells all others of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeMeta {
    /// Its name, unique by admission.
    pub name: Name,
    /// Where it listens for gossip and admission (TCP).
    pub gossip: SocketAddr,
    /// Where its tunnel listens (UDP).
    pub tunnel: SocketAddr,
    /// Whether it holds the managers' key. From format 5 on the charter decides its role, and views show that.
    pub role: Role,
    /// Proof that it is a manager, signed with the managers' key. The core fills it in.
    pub proof: Option<Signature>,
    /// The newest wire version that it speaks.
    pub wire_version: u16,
    /// The newest plan that it can compute; the plan in force is the least over live members.
    pub plan_version: u16,
    /// The version of its binary, such as `0.1.0`.
    pub software: String,
    /// The host: `linux`.
    pub os: String,
    /// The host's architecture as OCI names it, such as `amd64`.
    pub architecture: String,
    /// CPUs of the host, in billionths.
    pub nano_cpus: u64,
    /// Memory of the host, in bytes.
    pub memory_bytes: u64,
    /// The labels that it was started with, for constraints and preferences on `engine.labels`.
    pub labels: BTreeMap<String, String>,
    /// Whether it is about to leave: it gets no tasks, and other nodes start replacements for its own before those
    /// end.
    pub leaving: bool,
    /// Whether it counts for the majority of fenced services ([`super::majority`]). The core sets it.
    pub counts: bool,
    /// Which start of the node this is: the epoch of all that it writes and reports. The core fills it in.
    pub epoch: u64,
}

impl NodeMeta {
    /// Returns the meta of a node of this release with one address for all, without anything on its host.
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

    /// Adds the proof that node `id` is a manager, if it is one.
    pub fn prove(&mut self, id: &NodeId, signer: &dyn Signer) {
        self.proof = (self.role == Role::Manager).then(|| signer.sign(&KeyHolder::Managers, &role_statement(id)));
    }

    /// Returns all of it as a value with a total order; names are compared as they are written.
    pub(super) fn key(&self) -> impl Ord + '_ {
        (
            (self.name.as_str(), self.gossip, self.tunnel, self.role, self.proof, self.wire_version, self.plan_version),
            (self.software.as_str(), self.os.as_str(), self.architecture.as_str(), self.nano_cpus, self.memory_bytes),
            (&self.labels, self.leaving, self.counts, self.epoch),
        )
    }

    /// Appends an encoding that is the same on every node and different for different metas.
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

/// A node's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// May write intent and admit nodes; all managers are equals.
    Manager,
    /// Runs tasks.
    Worker,
}

/// What a new node needs to find the others: some members and where they listen.
pub type Contacts = Vec<(NodeId, SocketAddr)>;
