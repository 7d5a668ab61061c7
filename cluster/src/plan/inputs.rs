//! Inputs of placement: what the planes say of services and nodes.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::placement::{Amounts, Job, NodeInput, ServiceInput};
use super::volumes::{self, VolumeAffinity};
use crate::id::{NodeId, ServiceId};
use crate::intent::Intent;
use crate::intent::model::node::Availability;
use crate::intent::model::service::{Service, ServiceSpec};
use crate::limits::PLACED_PER_NODE_MAX;
use crate::membership::Membership;
use crate::membership::member::{Member, NodeMeta, Role};
use crate::mutation::{self, Mutation};
use crate::reports::task::{PinnedTask, TaskState};
use crate::reports::{NodeReport, Reports};

/// Returns every service.
pub(super) fn services(intent: &Intent) -> Arc<Vec<ServiceInput>> {
    let affinities = volumes::affinities(intent);
    Arc::new(intent.services().map(|one| service(one, intent, affinities.get(&one.id))).collect())
}

/// Returns every node that is up. Those that are as they were `before`, in order of id, are shared with it.
pub(super) fn nodes(before: &[Arc<NodeInput>], intent: &Intent, membership: &Membership) -> Vec<Arc<NodeInput>> {
    let mut before = before.iter().peekable();
    let up = membership.members().values().filter(|member| member.state.is_up());
    let nodes = up.map(|member| {
        while before.next_if(|known| known.id < member.id).is_some() {}
        let node = node(member, intent);
        before.next_if(|known| ***known == node).cloned().unwrap_or_else(|| Arc::new(node))
    });
    nodes.collect()
}

/// Returns the services, each without the nodes that cannot start it, if another node could: else its tasks go on
/// being tried, which shows operators why they fail.
pub(super) fn avoiding(
    mut services: Arc<Vec<ServiceInput>>,
    nodes: &[Arc<NodeInput>],
    version: u16,
    reports: &Reports,
) -> Arc<Vec<ServiceInput>> {
    let mut blocked: BTreeMap<ServiceId, BTreeSet<NodeId>> = BTreeMap::new();
    let counts = |node: &NodeId| version >= 4 && nodes.binary_search_by_key(node, |up| up.id).is_ok();
    for (service, node) in reports.blocked().filter(|(_, node)| counts(node)) {
        blocked.entry(service).or_default().insert(node);
    }
    for index in 0..services.len() {
        let service = &services[index];
        let could = |node: &NodeInput| node.active && service.may_run_on(node) && service.reserved.fits(&node.capacity);
        let has_other = |at: &BTreeSet<NodeId>| nodes.iter().any(|node| !at.contains(&node.id) && could(node));
        let avoided = blocked.remove(&service.id).filter(|at| !service.global && has_other(at)).unwrap_or_default();
        if service.avoided != avoided {
            Arc::make_mut(&mut services)[index].avoided = avoided;
        }
    }
    services
}

/// Returns how many tasks one node may get.
pub(super) fn tasks_per_node_max(version: u16) -> u32 {
    if version >= 3 { PLACED_PER_NODE_MAX as u32 } else { 0 }
}

/// Returns the pinned slots.
pub(super) fn pinned(
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
    affinities: &BTreeMap<ServiceId, VolumeAffinity>,
    nodes: &[Arc<NodeInput>],
) -> BTreeMap<(ServiceId, u32), NodeId> {
    let mut pinned = pinned_by_tasks(intent, membership, reports);
    // Where the volumes are not, the next task could never start.
    pinned.retain(|(service, _), node| !affinities.get(service).is_some_and(|affinity| affinity.is_elsewhere(node)));
    pinned.extend(volumes::pinned_by_volumes(intent, affinities, nodes));
    pinned
}

fn service(service: &Service, intent: &Intent, affinity: Option<&VolumeAffinity>) -> ServiceInput {
    let spec = intent.in_force(service);
    let placement = &spec.placement;
    // Two tasks cannot have one port of their node.
    let alone = super::version(intent) >= 3 && spec.endpoint.is_on_hosts();
    let mut input = ServiceInput {
        id: service.id,
        replicas: if intent.is_done(service) { 0 } else { spec.runners() },
        job: spec.mode.is_job().then(|| Job { slots: spec.replicas, done: intent.completed(service) }),
        global: spec.mode.is_global(),
        reserved: reserved(&spec),
        constraints: placement.constraints.clone(),
        platforms: placement.platforms.clone(),
        spread: placement.spread.clone(),
        replicas_per_node_max: if alone { 1 } else { placement.replicas_per_node_max },
        pinned: is_pinned(service),
        avoided: BTreeSet::new(),
    };
    if let Some(affinity) = affinity {
        affinity.bind(&mut input);
    }
    input
}

fn is_pinned(service: &Service) -> bool {
    service.spec.is_pinned() && !mutation::on(Mutation::RebalanceForced)
}

fn node(member: &Member, intent: &Intent) -> NodeInput {
    let (meta, wanted) = (&member.meta, intent.nodes().get(&member.id).map(|node| &node.spec));
    NodeInput {
        id: member.id,
        hostname: meta.name.as_str().into(),
        manager: manages(intent, member),
        os: meta.os.clone(),
        architecture: meta.architecture.clone(),
        labels: wanted.map(|spec| spec.labels.clone()).unwrap_or_default(),
        engine_labels: meta.labels.clone(),
        capacity: capacity(meta),
        active: takes_tasks(availability(intent, member)) && !meta.leaving,
    }
}

/// Returns `true` if a member is a manager.
pub(crate) fn manages(intent: &Intent, member: &Member) -> bool {
    intent.role_log().manages(member.id, member.meta.role == Role::Manager)
}

fn takes_tasks(availability: Availability) -> bool {
    match availability {
        Availability::Active => true,
        Availability::Drain => mutation::on(Mutation::DrainIgnored),
        Availability::Pause => false,
    }
}

/// Returns what each task of a service reserves.
pub(crate) fn reserved(spec: &ServiceSpec) -> Amounts {
    Amounts { nano_cpus: spec.reserved.nano_cpus, memory_bytes: spec.reserved.memory_bytes }
}

/// Returns what a node has.
pub(crate) fn capacity(meta: &NodeMeta) -> Amounts {
    Amounts { nano_cpus: meta.nano_cpus, memory_bytes: meta.memory_bytes }
}

/// Returns whether a node takes tasks, as operators want it. One that cannot read all that is written keeps what it
/// runs and gets nothing new.
fn availability(intent: &Intent, member: &Member) -> Availability {
    let wanted = intent.nodes().get(&member.id).map(|node| node.spec.availability).unwrap_or_default();
    let least = if member.meta.wire_version < intent.format() { Availability::Pause } else { Availability::Active };
    wanted.max(least)
}

/// Returns the slots that are pinned by what runs in them: those that run on paused nodes, and on others those of
/// pinned services. Of several tasks in one slot the one that has run longest counts.
fn pinned_by_tasks(intent: &Intent, membership: &Membership, reports: &Reports) -> BTreeMap<(ServiceId, u32), NodeId> {
    let pinned_services: BTreeSet<ServiceId> =
        intent.services().filter(|one| is_pinned(one)).map(|one| one.id).collect();
    let mut first: BTreeMap<(ServiceId, u32), (bool, u64, NodeId)> = BTreeMap::new();
    for member in membership.members().values().filter(|member| member.state.is_up()) {
        let availability = availability(intent, member);
        let takes_tasks = availability == Availability::Active && !member.meta.leaving;
        let may_pin = if takes_tasks { !pinned_services.is_empty() } else { availability == Availability::Pause };
        if !may_pin {
            continue;
        }
        let tasks = reports.of(&member.id).into_iter().flat_map(NodeReport::pinned);
        let pins = |task: &&PinnedTask| match takes_tasks {
            true => pinned_services.contains(&task.service),
            false => task.state < TaskState::Stopping,
        };
        for task in tasks.filter(pins) {
            // A job's task is not moved anyway, and its lane goes on elsewhere.
            let holds = |service: &Service| service.spec.has_slot(task.slot) && !service.spec.mode.is_job();
            if intent.service(&task.service).is_some_and(holds) {
                let rank = (task.state != TaskState::Running, task.since_ms, member.id);
                first.entry((task.service, task.slot)).and_modify(|best| *best = rank.min(*best)).or_insert(rank);
            }
        }
    }
    first.into_iter().map(|(slot, (.., node))| (slot, node)).collect()
}
