//! Views are a snapshot of the replicated state and the plan, for the rest of the daemon to read.

mod backups;
mod changes;
pub(crate) mod compute;
mod decrypted;
mod majority;
mod reported;
mod running;
mod services;
mod tasks;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::IpAddr;

pub use self::reported::Reported;
pub use self::services::{ServiceChange, Services};
pub use self::tasks::Tasks;
use crate::address::Block;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::intent::conflict::Conflict;
use crate::intent::format::Upgrade;
use crate::intent::model::backups::Backups;
use crate::intent::model::canary::Canary;
use crate::intent::model::certificates::Certificates;
use crate::intent::model::claims::Claims;
use crate::intent::model::deployment::Undo;
use crate::intent::model::history::Kept;
use crate::intent::model::home::Homes;
use crate::intent::model::image_tag::ImageTags;
use crate::intent::model::job::SlotSet;
use crate::intent::model::monitoring::Monitoring;
use crate::intent::model::node::{NodeIntent, NodeTimes};
use crate::intent::model::object::{DataKind, DataSpec, Encrypted, NetworkSpec, Objects};
use crate::intent::model::release::Release;
use crate::intent::model::service::container::{VolumeName, VolumeOptions};
use crate::intent::model::service::driver::VolumeDriver;
use crate::intent::model::service::{Service, ServiceSpec};
use crate::intent::model::table::Table;
use crate::intent::model::update::{Authority, Outcome, Verdict};
use crate::intent::model::verbatim::Settings;
use crate::intent::model::volume::Identity;
use crate::intent::model::volume_data::CreatedVolumes;
use crate::intent::trust::credentials::Trust;
use crate::intent::trust::role_log::Signatory;
use crate::knowledge::Knowledge;
use crate::membership::member::{Member, MemberState, Role};
use crate::name::Name;
use crate::plan::host_paths::HomeChoices;
use crate::plan::https::{self, Https};
use crate::plan::names::Names;
use crate::plan::placement::{Assignments, Inputs};
use crate::plan::ports::Ports;
use crate::plan::routes::Routes;
use crate::plan::volumes::{SlotAffinities, VolumeAffinity};
use crate::reports::attempts::Attempts;
use crate::reports::condition::NodeCondition;
use crate::reports::containers::ContainerReport;
use crate::reports::listening::Listeners;
use crate::reports::plugins::PluginStates;
use crate::reports::standing::{Failover, Standing};
use crate::reports::symptoms::Symptoms;
use crate::reports::task::TaskReport;
use crate::reports::usage::Usage;
use crate::reports::waits::Waits;

/// The current state of the cluster as this node sees it. Readers reconcile against it, and never get a list of
/// changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Views {
    /// Whether this node acts on the plan, because it has caught up with the cluster or has stopped waiting.
    pub settled: bool,
    /// Whether the log was damaged, and intent is still incomplete. The node has not settled then.
    pub is_recovering: bool,
    /// Whether `tasks` includes the containers that outlived this node's previous daemon.
    pub has_own_tasks: bool,
    /// Whether this node sees a majority of the members. Without a majority, it runs no tasks of fenced services.
    pub majority: bool,
    /// How far this node can trust its state.
    pub standing: Standing,
    /// Whether this node may take a step that cannot be undone.
    pub knowledge: Knowledge,
    /// The nodes that are up and lack a majority, have slots that wait for a failover, or see members flap.
    pub failovers: BTreeMap<NodeId, Failover>,
    /// All known members including this node, in order of id and with their current roles.
    pub members: Vec<Member>,
    /// The overlay address block of each member, including this node.
    pub blocks: BTreeMap<NodeId, Block>,
    /// The network from which the IPv4 blocks are allocated.
    pub pool: crate::address::Pool,
    /// All services, in order of name. Their specs are decrypted as far as this node has the keys, so the revision of
    /// a version cannot be computed from its spec.
    pub services: Services,
    /// The rollout progress of each service that has had a rollout.
    pub rollouts: BTreeMap<ServiceId, RolloutView>,
    /// The services whose first version has not worked yet. Read [`Self::outcome`] instead.
    pub unproven_creations: BTreeSet<ServiceId>,
    /// The nodes that were removed, each with the node that removed it. A node that has left permanently maps to
    /// itself.
    ///
    /// Only the core's own messages may be exchanged with these nodes.
    pub removed: BTreeMap<NodeId, NodeId>,
    /// The specs of nodes.
    pub nodes: BTreeMap<NodeId, NodeIntent>,
    /// The times at which each node joined and was last updated.
    pub node_times: Arc<BTreeMap<NodeId, NodeTimes>>,
    /// The cluster-wide settings.
    pub settings: Settings,
    /// The node that the plan assigns to each slot. The slot numbers of a global service represent nodes.
    pub assignments: Assignments,
    /// The completed slots of each job.
    pub completed: BTreeMap<ServiceId, SlotSet>,
    /// The node that stores each named volume, and each anonymous volume that ties its slot.
    pub volumes: BTreeMap<VolumeName, NodeId>,
    /// The homes of host paths.
    pub homes: Homes,
    /// The host paths that have no home yet, and the slots that wait for one.
    pub home_choices: HomeChoices,
    /// The volumes whose directory has existed on that node.
    pub created_volumes: CreatedVolumes,
    /// The targets, schedules and results of backups.
    pub backups: Backups,
    /// The identity of each volume that has a backup schedule.
    pub backed_up_volumes: BTreeMap<VolumeName, Identity>,
    /// The volumes that were created with driver options and are not tied to a node.
    pub shares: BTreeMap<VolumeName, VolumeOptions>,
    /// The volumes that operators have created with a plugin's driver.
    pub plugin_volumes: BTreeMap<VolumeName, VolumeDriver>,
    /// The volume plugins of the nodes that are up. Nodes without plugins are omitted.
    pub plugins: BTreeMap<NodeId, PluginStates>,
    /// The nodes to which volumes tie each service. Services without such a tie are omitted.
    pub volume_affinities: BTreeMap<ServiceId, VolumeAffinity>,
    /// The nodes to which their own volumes tie single slots.
    pub slot_affinities: SlotAffinities,
    /// The networks that operators have created.
    pub networks: Objects<NetworkSpec>,
    pub secrets: Objects<DataSpec>,
    pub configs: Objects<DataSpec>,
    /// The encrypted contents of secrets and configs.
    pub encrypted: Encrypted,
    /// The inputs of placement, from which forecasts are computed.
    pub inputs: Arc<Inputs>,
    /// All tasks that a node reports or the plan wants, in order of service and slot, with the newest first.
    pub tasks: Tasks,
    /// The restart history of each slot, for the revision that the slot should run.
    pub attempts: BTreeMap<(ServiceId, u32), Attempts>,
    /// The nodes that are up and have each image, in the notation of [`crate::Input::Images`].
    pub images: Arc<BTreeMap<String, BTreeSet<NodeId>>>,
    /// Like `images`, but for nodes that are down and may return, according to their last reports.
    pub images_away: BTreeMap<String, BTreeSet<NodeId>>,
    /// The image that a manager last loaded, pulled or tagged under each name.
    pub image_tags: ImageTags,
    /// The changes of the last deployments of each stack.
    pub deployments: Table<Undo>,
    /// The history of each stack.
    pub releases: Table<Release>,
    /// The receivers of alerts, the alerts that they have been sent, and the logins of the dashboard.
    pub monitoring: Monitoring,
    /// The certificates of the HTTPS proxy, and the state of ACME.
    pub certificates: Certificates,
    /// The last reported resource usage of each task, even if its node is down.
    pub usage: Arc<BTreeMap<TaskId, Usage>>,
    /// The conditions of the nodes that are up. Nodes without conditions are omitted.
    pub conditions: BTreeMap<NodeId, Vec<NodeCondition>>,
    /// The errors of failed starts. A condition with such a text may quote the settings of a service.
    pub start_errors: BTreeSet<String>,
    /// The symptoms of the nodes that are up. Nodes without symptoms are omitted.
    pub symptoms: BTreeMap<NodeId, Symptoms>,
    /// The reasons that the assigned nodes report for slots in which they start no task.
    pub waits: Waits,
    /// The ports on which each live task listens. Nothing is known about a task without an entry.
    pub listening: Arc<BTreeMap<TaskId, Listeners>>,
    /// The last reported global addresses of each node's host.
    pub host_addresses: BTreeMap<NodeId, Vec<IpAddr>>,
    /// The standalone containers on cluster networks, even if their node is down.
    pub containers: Vec<ContainerView>,
    /// The records that the DNS server serves.
    pub names: Arc<Names>,
    /// The services that claim each published port. The first claim holds the port.
    pub ports: Ports,
    /// The services that claim each route of the HTTPS proxy. The first claim holds the route.
    pub https: Arc<Https>,
    /// The routes of the overlay.
    pub routes: Routes,
    /// The comparison of this node's state with the state of its peers.
    pub agreement: Agreement,
    /// The objects that were written concurrently. An object is listed until it is written again.
    pub conflicts: Vec<Conflict>,
    /// The revoked writes of the last three days. Operators made them on managers that had already been revoked.
    pub revoked_writes: Vec<Conflict>,
    /// The root CA, the node certificates and the join tokens.
    pub trust: Arc<Trust>,
    /// The manager terms that have been revoked. A node may have been promoted again since.
    pub revoked: BTreeSet<Signatory>,
    /// The progress of a cluster upgrade.
    pub upgrade: Upgrade,
}

/// The progress of a service's rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RolloutView {
    /// Whether the rollout is still running, or how it ended.
    pub verdict: Verdict,
    /// See [`Outcome::has_worked`].
    pub has_worked: bool,
    /// One of the tasks whose failure ended the rollout.
    pub task: Option<TaskId>,
    /// The time of the verdict, in milliseconds since the Unix epoch on its author's clock.
    pub ruled_ms: Option<u64>,
    /// Whether the service was updated after the verdict without starting a new rollout. The verdict does not apply to
    /// that update.
    pub written_since: bool,
    /// The authority with which the verdict was written.
    pub authority: Authority,
    /// The number of slots that the rollout has to update.
    pub slots: u32,
    /// The number of slots that run the new revision and are stable.
    pub arrived: u32,
    /// The number of slots that have no node, or whose host cannot start the new revision.
    pub blocked: u32,
    /// The number of slots that have failed.
    pub failed: u32,
    pub canary: Option<Canary>,
}

/// A task on any node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskView {
    /// The node on which the task runs or ran.
    pub node: NodeId,
    /// The node's last report of the task.
    pub report: TaskReport,
    /// Whether the node is up. If it is not, the report may be out of date.
    pub reachable: bool,
    /// Whether the plan wants the task to run, because it has not exited and its slot is assigned to its node. A
    /// running task of a job also stays desired when its runner moves.
    pub desired: bool,
}

/// A standalone container on any node. Its addresses are in that node's block, and all its networks exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerView {
    pub node: NodeId,
    pub report: ContainerReport,
    /// Whether the node is up. If it is not, the report may be out of date.
    pub reachable: bool,
}

/// The digests of this node and its peers, which show whether they have converged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Agreement {
    /// The digest of this node's intent.
    pub intent: [u8; 32],
    /// The digest of this node's assignments, names and routes. Nodes with the same replicated state have the same
    /// digest.
    pub plan: [u8; 32],
    /// The last summary of each other member that is up.
    pub peers: BTreeMap<NodeId, PeerAgreement>,
}

/// The last summary of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAgreement {
    /// The digest of the peer's intent.
    pub intent: [u8; 32],
    /// The digest of the peer's plan.
    pub plan: [u8; 32],
    /// The number of intent writes that this node had and the peer lacked.
    pub behind: u64,
    /// The age of the summary, in milliseconds.
    pub age_ms: u64,
}

impl Views {
    pub fn claims(&self) -> Claims<'_> {
        Claims { volumes: &self.volumes, homes: &self.homes }
    }

    /// Returns the virtual address of each service that has one.
    pub fn virtual_addresses(&self) -> BTreeMap<ServiceId, crate::address::Addresses> {
        crate::plan::virtual_addresses::virtual_addresses(
            self.services.iter(),
            &self.blocks,
            &self.routes.own,
            self.pool,
        )
    }

    /// Returns the members to show in a node list, which excludes removed nodes.
    ///
    /// A node that has left permanently is listed until it is removed or another node takes its name.
    pub fn listed(&self) -> impl Iterator<Item = &Member> + Clone {
        self.members.iter().filter(|member| {
            let has_left = self.removed.get(&member.id) == Some(&member.id);
            !self.is_gone(member) || has_left && !self.is_name_taken(&member.meta.name, &member.id)
        })
    }

    /// Returns `true` if another node has this name and is still a member or may return.
    pub fn is_name_taken(&self, name: &Name, node: &NodeId) -> bool {
        let has_name = |member: &&Member| member.id != *node && member.meta.name == *name;
        self.members.iter().filter(has_name).any(|member| !self.is_gone(member))
    }

    /// Returns `true` if a member was removed or has left permanently. While the stored format is 1, such a member
    /// can still return.
    fn is_gone(&self, member: &Member) -> bool {
        let marked = || self.nodes.get(&member.id).is_some_and(|intent| intent.removed);
        self.removed.contains_key(&member.id) || member.state == MemberState::Left && marked()
    }

    pub fn member(&self, id: &NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == *id)
    }

    /// Returns `true` if a node is up and has not been removed.
    pub fn is_up(&self, id: &NodeId) -> bool {
        !self.removed.contains_key(id) && self.member(id).is_some_and(|member| member.state.is_up())
    }

    /// Returns `true` if a node is a manager and has not been removed. Roles are verified, so they can be trusted.
    pub fn is_manager(&self, id: &NodeId) -> bool {
        let manages = |member: &Member| member.meta.role == Role::Manager;
        !self.removed.contains_key(id) && self.member(id).is_some_and(manages)
    }

    /// Returns `true` if a node terminates TLS for the HTTPS routes, and may therefore have private keys.
    pub fn terminates_tls(&self, id: &NodeId) -> bool {
        !self.removed.contains_key(id) && https::terminates_tls(self.is_manager(id), self.nodes.get(id))
    }

    /// Returns the verdict on a service's rollout, or `Completed` if the service has never had one.
    pub fn verdict(&self, service: &ServiceId) -> Verdict {
        self.rollouts.get(service).map_or(Verdict::Completed, |rollout| rollout.verdict)
    }

    /// Returns the verdict on a service's current version, and whether that version has worked.
    pub fn outcome(&self, service: &ServiceId) -> Outcome {
        match self.rollouts.get(service) {
            Some(rollout) => Outcome { verdict: rollout.verdict, has_worked: rollout.has_worked },
            None => Outcome { verdict: Verdict::Completed, has_worked: !self.unproven_creations.contains(service) },
        }
    }

    /// See [`Outcome::has_worked`].
    pub fn has_worked(&self, service: &ServiceId) -> bool {
        self.outcome(service).has_worked
    }

    /// Returns the specs from which a service may still start tasks. See [`Service::in_use`].
    pub fn in_use<'a>(&self, service: &'a Service) -> impl Iterator<Item = &'a ServiceSpec> + use<'a> {
        service.in_use(self.verdict(&service.id))
    }

    /// Returns the specs that the tasks of a service may have. A rollback may not have reached all tasks of a failed
    /// update yet.
    pub fn may_run<'a>(&self, service: &'a Service) -> impl Iterator<Item = &'a ServiceSpec> + use<'a> {
        self.in_use(service).chain(service.failed_update().map(|failed| &failed.spec))
    }

    /// Returns the specs from which any service may still start tasks.
    pub fn specs_in_use(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.services.iter().flat_map(|service| self.in_use(service))
    }

    /// Returns the canary that holds back a service's rollout.
    pub fn undecided_canary(&self, service: &ServiceId) -> Option<Canary> {
        let rollout = self.rollouts.get(service)?;
        rollout.canary.filter(|canary| canary.is_undecided(self.outcome(service)))
    }

    /// Returns the version to which `service rollback` would return. See [`Service::rollback_target`].
    pub fn rollback_target(&self, service: &Service, to: Option<u64>) -> Option<Kept> {
        let canary = self.rollouts.get(&service.id).and_then(|rollout| rollout.canary);
        service.rollback_target(to, self.outcome(&service.id), canary)
    }

    /// Returns the secrets or the configs.
    pub fn data(&self, kind: DataKind) -> &Objects<DataSpec> {
        match kind {
            DataKind::Secret => &self.secrets,
            DataKind::Config => &self.configs,
        }
    }

    /// Returns the tasks of one service, including its finished tasks.
    pub fn tasks_of(&self, service: &ServiceId) -> &[TaskView] {
        self.tasks.of(service)
    }

    pub fn service(&self, id: &ServiceId) -> Option<&Service> {
        self.services.get(id)
    }

    pub fn task(&self, id: &TaskId) -> Option<&TaskView> {
        self.tasks.get(id)
    }
}
