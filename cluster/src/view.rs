//! Views: the present state of planes and plan, for the edge to read. They are levels, never edges.

pub(crate) mod compute;
mod services;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

pub use self::services::Services;
use crate::address::Block;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::intent::conflict::Conflict;
use crate::intent::format::Upgrade;
use crate::intent::model::job::SlotSet;
use crate::intent::model::node::{NodeIntent, NodeTimes};
use crate::intent::model::object::{DataKind, DataSpec, Encrypted, NetworkSpec, Objects};
use crate::intent::model::service::container::{VolumeName, VolumeOptions};
use crate::intent::model::update::Verdict;
use crate::intent::model::verbatim::Settings;
use crate::intent::trust::credentials::Trust;
use crate::intent::trust::role_log::Signatory;
use crate::membership::member::{Member, MemberState, Role};
use crate::name::Name;
use crate::plan::names::Names;
use crate::plan::placement::{Assignments, Inputs};
use crate::plan::ports::Ports;
use crate::plan::routes::Routes;
use crate::plan::volumes::VolumeAffinity;
use crate::reports::attempts::Attempts;
use crate::reports::condition::NodeCondition;
use crate::reports::task::TaskReport;
use crate::reports::usage::Usage;

/// The present state, as the edge reads it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Views {
    /// Whether this node acts on the plan: it has caught up with the others once, or has given up waiting.
    pub settled: bool,
    /// Whether this node sees the majority of the members, without which it runs no task of a fenced service.
    pub majority: bool,
    /// Every known member, this node included, in order of id, each with the role that it has now.
    pub members: Vec<Member>,
    /// Each member's block of the overlay, this node's included.
    pub blocks: BTreeMap<NodeId, Block>,
    /// Where their IPv4 addresses come from.
    pub pool: crate::address::Pool,
    /// Every service, in order of name.
    pub services: Services,
    /// How far the rollouts of services have come, of those that ever had one.
    pub rollouts: BTreeMap<ServiceId, RolloutView>,
    /// Who is out of the shoal for good, each with who removed it: itself, if it has left. Nothing may come from
    /// these, or go to them, but what the core sends.
    pub removed: BTreeMap<NodeId, NodeId>,
    /// The specs of nodes.
    pub nodes: BTreeMap<NodeId, NodeIntent>,
    /// When each node came and was last changed.
    pub node_times: Arc<BTreeMap<NodeId, NodeTimes>>,
    /// What operators wrote on the shoal as a whole.
    pub settings: Settings,
    /// Which node runs each slot, by the plan; the slots of global services have numbers that stand for nodes.
    pub assignments: Assignments,
    /// The completed slots of each job.
    pub completed: BTreeMap<ServiceId, SlotSet>,
    /// Which node each named volume lives on.
    pub volumes: BTreeMap<VolumeName, NodeId>,
    /// The volumes that were created with options, and are on no node.
    pub shares: BTreeMap<VolumeName, VolumeOptions>,
    /// To which nodes volumes bind services; services that are not bound are left out.
    pub volume_affinities: BTreeMap<ServiceId, VolumeAffinity>,
    /// The networks that operators made.
    pub networks: Objects<NetworkSpec>,
    /// The secrets.
    pub secrets: Objects<DataSpec>,
    /// The configs.
    pub configs: Objects<DataSpec>,
    /// The encrypted bytes of secrets and configs.
    pub encrypted: Encrypted,
    /// The inputs of placement, from which forecasts are computed.
    pub inputs: Arc<Inputs>,
    /// Every task that any node reports or the plan wants, in order of service, slot, newest first.
    pub tasks: Vec<TaskView>,
    /// The attempts of slots, for the revision that each is to run.
    pub attempts: BTreeMap<(ServiceId, u32), Attempts>,
    /// Which nodes have which image, as given by [`crate::Input::Images`]; only nodes that are up.
    pub images: BTreeMap<String, BTreeSet<NodeId>>,
    /// The same of nodes that are not up and may come back, by their last reports.
    pub images_away: BTreeMap<String, BTreeSet<NodeId>>,
    /// What tasks use, by the last report of their node, whether it is up or not.
    pub usage: BTreeMap<TaskId, Usage>,
    /// What is wrong with the hosts of nodes that are up; those that are well are left out.
    pub conditions: BTreeMap<NodeId, Vec<NodeCondition>>,
    /// What DNS answers with.
    pub names: Names,
    /// Who wants each published port; the first has it.
    pub ports: Ports,
    /// The routes of the overlay.
    pub routes: Routes,
    /// Whether the nodes agree.
    pub agreement: Agreement,
    /// Objects that were written concurrently, until somebody writes them again.
    pub conflicts: Vec<Conflict>,
    /// What operators wrote on managers after others had revoked these, in the last three days. It does not count.
    pub set_aside: Vec<Conflict>,
    /// The root, the certificates of nodes, and the tokens.
    pub trust: Arc<Trust>,
    /// Who was a manager and is none, or is one anew.
    pub revoked: BTreeSet<Signatory>,
    /// How far an upgrade has come.
    pub upgrade: Upgrade,
}

/// How far the rollout of a service has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RolloutView {
    /// Whether it goes on, or how it ended.
    pub verdict: Verdict,
    /// One of the tasks whose failures ended it.
    pub task: Option<TaskId>,
    /// When the verdict was written, in milliseconds since the Unix epoch by its author's clock.
    pub ruled_ms: Option<u64>,
    /// Whether the service was written after the verdict without beginning another rollout: the verdict does not
    /// concern that write.
    pub written_since: bool,
    /// How many slots are assigned.
    pub slots: u32,
    /// How many of these run the new revision and are stable.
    pub arrived: u32,
    /// How many slots failed.
    pub failed: u32,
}

/// One task, as it is known everywhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskView {
    /// Where it runs or ran.
    pub node: NodeId,
    /// The last report of its node.
    pub report: TaskReport,
    /// Whether its node is up: otherwise its report does not count.
    pub reachable: bool,
    /// Whether the plan wants it to run: it has not ended, and its slot is assigned to this node.
    pub desired: bool,
}

/// What this node knows, compared with what its peers do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Agreement {
    /// Digest of the intent plane here.
    pub intent: [u8; 32],
    /// Digest of the plan here: assignments, names and routes, alike on all nodes with the same planes.
    pub plan: [u8; 32],
    /// The last summary of each other member that is up.
    pub peers: BTreeMap<NodeId, PeerAgreement>,
}

/// The last summary of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAgreement {
    /// Digest of its intent plane.
    pub intent: [u8; 32],
    /// Digest of its plan.
    pub plan: [u8; 32],
    /// How many intent writes that are known here it lacked then.
    pub behind: u64,
    /// How long ago that was, in milliseconds.
    pub age_ms: u64,
}

impl Views {
    /// Returns the virtual address of each service that has one.
    pub fn virtual_addresses(&self) -> BTreeMap<ServiceId, crate::address::Addresses> {
        crate::plan::virtual_addresses::virtual_addresses(
            self.services.iter(),
            &self.blocks,
            &self.routes.own,
            self.pool,
        )
    }

    /// Returns the members to list: all but those that were removed. One that has left for good is listed until it is
    /// removed, or another has its name.
    pub fn listed(&self) -> impl Iterator<Item = &Member> + Clone {
        self.members.iter().filter(|member| {
            let has_left = self.removed.get(&member.id) == Some(&member.id);
            !self.is_gone(member) || has_left && !self.is_name_taken(&member.meta.name, &member.id)
        })
    }

    /// Returns `true` if a node other than `node` has this name, and may come back with it.
    pub fn is_name_taken(&self, name: &Name, node: &NodeId) -> bool {
        let has = |member: &&Member| member.id != *node && member.meta.name == *name;
        self.members.iter().filter(has).any(|member| !self.is_gone(member))
    }

    /// Returns `true` if a member was removed or has left for good. Older releases let it come back.
    fn is_gone(&self, member: &Member) -> bool {
        let marked = || self.nodes.get(&member.id).is_some_and(|intent| intent.removed);
        self.removed.contains_key(&member.id) || member.state == MemberState::Left && marked()
    }

    /// Returns the member with this id.
    pub fn member(&self, id: &NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == *id)
    }

    /// Returns `true` if a node is a manager that was not removed. The role of a member is proven, whoever told of it.
    pub fn is_manager(&self, id: &NodeId) -> bool {
        let manages = |member: &Member| member.meta.role == Role::Manager;
        !self.removed.contains_key(id) && self.member(id).is_some_and(manages)
    }

    /// Returns how far the rollout of a service has come; `Completed` if it never had one.
    pub fn verdict(&self, service: &ServiceId) -> Verdict {
        self.rollouts.get(service).map_or(Verdict::Completed, |rollout| rollout.verdict)
    }

    /// Returns the secrets, or the configs.
    pub fn data(&self, kind: DataKind) -> &Objects<DataSpec> {
        match kind {
            DataKind::Secret => &self.secrets,
            DataKind::Config => &self.configs,
        }
    }

    /// Returns `true` if a slot waits for room on its assigned node: none of its tasks runs there, but tasks of
    /// unassigned slots do, which run on as long as nothing better can be done for them.
    pub fn waits(&self, assignments: &Assignments, slot: &(ServiceId, u32)) -> bool {
        let Some(at) = assignments.get(slot) else { return false };
        let live = self.tasks.iter().filter(|task| task.node == *at && task.reachable && !task.report.state.is_final());
        let slots: BTreeSet<(ServiceId, u32)> = live.map(|task| (task.report.service, task.report.slot)).collect();
        !slots.contains(slot) && slots.iter().any(|other| assignments.get(other).is_none())
    }

    /// Returns the task with this id.
    pub fn task(&self, id: &TaskId) -> Option<&TaskView> {
        self.tasks.iter().find(|task| task.report.id == *id)
    }
}
