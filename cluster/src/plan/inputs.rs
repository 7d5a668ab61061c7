//! Converts intent, membership and reports into the inputs of placement.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::placement::{Amounts, Binding, Exclusive, Job, NodeInput, ServiceInput};
use super::plugins::Plugins;
use super::volumes::{self, Affinities};
use crate::id::{NodeId, ServiceId};
use crate::intent::Intent;
use crate::intent::model::node::Availability;
use crate::intent::model::service::devices::{DeviceName, GPU, vendor_kind};
use crate::intent::model::service::mobility::Mobility;
use crate::intent::model::service::{Mode, REBALANCE_LABEL, Service, ServiceSpec};
use crate::intent::model::update::Verdict;
use crate::membership::Membership;
use crate::membership::member::{Member, NodeMeta, Role};
use crate::mutation::{self, Mutation};
use crate::reports::Reports;
use crate::reports::recovery::RecoveryId;
use crate::reports::task::{PinnedTask, TaskState};

pub(super) fn services(intent: &Intent, plugins: Plugins<'_>) -> Arc<Vec<ServiceInput>> {
    let affinities = Affinities::with_plugins(intent, plugins);
    let mut shared_ports = super::ports::shared(intent);

    // Placement needs this order, and references are much cheaper to sort than the inputs.
    let mut services: Vec<&Service> = intent.services().collect();
    services.sort_by_cached_key(|service| service.id);

    let inputs = services.into_iter().map(|service| {
        let exclusive = shared_ports.remove(&service.id).unwrap_or_default();
        service_input(service, intent, &affinities, exclusive)
    });
    Arc::new(inputs.collect())
}

/// Returns the nodes that are up, sorted by id. Unchanged nodes share their allocation with `before`.
pub(super) fn nodes(before: &[Arc<NodeInput>], intent: &Intent, membership: &Membership) -> Vec<Arc<NodeInput>> {
    let mut before = before.iter().peekable();
    let up = membership.members().values().filter(|member| member.state.is_up());
    let nodes = up.map(|member| {
        while before.next_if(|known| known.id < member.id).is_some() {}
        let node = node_input(member, intent);
        before.next_if(|known| ***known == node).cloned().unwrap_or_else(|| Arc::new(node))
    });
    nodes.collect()
}

/// Marks the services that need their hosts or that one of these nodes reports, unless their label decides on
/// rebalancing.
pub(super) fn mark_not_rebalanced(
    services: &mut Arc<Vec<ServiceInput>>,
    nodes: &[Arc<NodeInput>],
    intent: &Intent,
    reports: &Reports,
) {
    let reports = nodes.iter().filter_map(|node| reports.of(&node.id));
    let reported: BTreeSet<&ServiceId> = reports.flat_map(|report| &report.anonymous_data).collect();

    for index in 0..services.len() {
        let Some(service) = intent.service(&services[index].id) else { continue };
        let is_reported = reported.contains(&service.id) && !service.spec.labels.contains_key(REBALANCE_LABEL);
        let not_rebalanced = is_reported || (needs_host(intent, service) && !is_spread_by_force(intent, service));
        if services[index].not_rebalanced != not_rebalanced {
            Arc::make_mut(services)[index].not_rebalanced = not_rebalanced;
        }
    }
}

fn needs_host(intent: &Intent, service: &Service) -> bool {
    service.mobility(intent.verdict(service)) == Mobility::NeedsHost && !is_pinned_by_data(intent, service)
}

/// Returns `true` while a forced update rebalances a service that needs its hosts. Other services do not have to move
/// during the update, because they are rebalanced after it.
pub(crate) fn is_spread_by_force(intent: &Intent, service: &Service) -> bool {
    intent.outcome(service) == Verdict::Progressing.into()
        && intent.undecided_canary(service).is_none()
        && needs_host(intent, service)
        && service.is_forced_update()
}

/// Makes each service avoid the nodes that report that they cannot start its tasks.
///
/// Nodes are avoided only if another node could run the service. Otherwise the tasks keep being retried, which shows
/// operators why they fail. For the same reason, a node that holds a slot's own volumes is never avoided.
///
/// The nodes in `without_plugin` are always avoided.
pub(super) fn with_avoided_nodes(
    mut services: Arc<Vec<ServiceInput>>,
    nodes: &[Arc<NodeInput>],
    reports: &Reports,
    mut without_plugin: BTreeMap<ServiceId, BTreeSet<NodeId>>,
) -> Arc<Vec<ServiceInput>> {
    let mut blocked: BTreeMap<ServiceId, BTreeSet<NodeId>> = BTreeMap::new();
    let is_up = |node: &NodeId| nodes.binary_search_by_key(node, |up| up.id).is_ok();
    for (service, node) in reports.blocked().chain(reports.avoided()).filter(|(_, node)| is_up(node)) {
        blocked.entry(service).or_default().insert(node);
    }

    for index in 0..services.len() {
        let service = &services[index];
        let unable = without_plugin.remove(&service.id).unwrap_or_default();
        let could_run = |node: &NodeInput| {
            node.active
                && !unable.contains(&node.id)
                && service.may_run_on(node)
                && service.reserved.fits(&node.capacity)
                && service.exclusive.is_offered_by(node)
        };
        let has_alternative =
            |blocked: &BTreeSet<NodeId>| nodes.iter().any(|node| !blocked.contains(&node.id) && could_run(node));
        let holds_volumes = |node: &NodeId| service.bindings.values().any(|binding| *binding == Binding::Node(*node));
        let mut avoided: BTreeSet<NodeId> = blocked
            .remove(&service.id)
            .map(|blocked| blocked.into_iter().filter(|node| !holds_volumes(node)).collect())
            .filter(|blocked| !service.global && has_alternative(blocked))
            .unwrap_or_default();
        avoided.extend(unable);

        if service.avoided != avoided {
            Arc::make_mut(&mut services)[index].avoided = avoided;
        }
    }

    services
}

/// The values of [`Inputs::pinned`](super::Inputs::pinned) and [`Inputs::overridden`](super::Inputs::overridden).
#[derive(Default)]
pub(super) struct Pins {
    pub(super) pinned: BTreeMap<(ServiceId, u32), NodeId>,
    pub(super) overridden: BTreeMap<(ServiceId, u32), NodeId>,
}

impl Pins {
    /// Pins a slot, and overrides its earlier pin.
    fn insert(&mut self, slot: (ServiceId, u32), node: NodeId) {
        if let Some(earlier) = self.pinned.insert(slot, node).filter(|earlier| *earlier != node) {
            self.overridden.insert(slot, earlier);
        }
    }
}

/// Returns the pinned slots and their nodes.
pub(super) fn pinned(
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
    affinities: &Affinities,
    services: &[ServiceInput],
    nodes: &[Arc<NodeInput>],
    recovery: Option<RecoveryId>,
) -> Pins {
    let mut pins = pinned_by_tasks(intent, membership, reports, services, recovery);
    // Do not pin a slot to a node that lacks its volumes, because its next task could never start there.
    pins.pinned.retain(|slot, node| !affinities.is_elsewhere(slot, node));
    pins.overridden.retain(|slot, node| pins.pinned.contains_key(slot) && !affinities.is_elsewhere(slot, node));

    for (slot, holder) in volumes::pinned_by_volumes(intent, affinities, nodes) {
        pins.insert(slot, holder);
    }
    pins
}

pub(super) fn service_input(
    service: &Service,
    intent: &Intent,
    affinities: &Affinities,
    mut exclusive: Exclusive,
) -> ServiceInput {
    let spec = &service.spec;
    let placement = &spec.placement;

    exclusive.resources.clone_from(&spec.task.container.generic_resources);
    let mut devices = spec.task.shared_devices();
    if let Some(vendor) = spec.task.gpu_vendor() {
        // A reserved GPU counts twice: among all GPUs of its node, and among its vendor's GPUs.
        let kind = vendor_kind(vendor);
        if let Some(&count) = exclusive.resources.get(GPU) {
            exclusive.resources.insert(kind.clone(), count);
        }
        let narrow = |device: DeviceName| {
            if device.kind == GPU { DeviceName { kind: kind.clone(), ..device } } else { device }
        };
        devices = devices.into_iter().map(narrow).collect();
    }
    if !exclusive.is_empty() {
        exclusive.since_ms = exclusive.since_ms.max(service.created_ms);
    }

    let pinned = is_pinned(intent, service) || (!exclusive.is_empty() && spec.mode == Mode::Replicated);
    let mut input = ServiceInput {
        id: service.id,
        replicas: runners(intent, service),
        job: job(intent, service),
        global: spec.mode.is_global() && !service.is_idle(),
        reserved: reserved(spec),
        stranded: service.reserved_before.map(|_| stranded(service)),
        constraints: placement.constraints.clone(),
        platforms: spec.platforms(),
        devices,
        spread: placement.spread.clone(),
        replicas_per_node_max: spec.replicas_per_node_max(),
        pinned,
        moves_max: super::locations::moves_max(intent, service).filter(|_| !pinned),
        not_rebalanced: false,
        avoided: BTreeSet::new(),
        bindings: BTreeMap::new(),
        exclusive,
    };

    affinities.bind(&mut input);
    input
}

/// Returns the number of tasks that a service should run at the same time.
pub(super) fn runners(intent: &Intent, service: &Service) -> u32 {
    if intent.is_done(service) || service.is_idle() { 0 } else { service.spec.runners() }
}

/// Returns the progress of a service that is a job.
pub(super) fn job(intent: &Intent, service: &Service) -> Option<Job> {
    service.spec.mode.is_job().then(|| Job { slots: service.spec.replicas, done: intent.completed(service) })
}

/// Returns `true` if a service's label or its data pin its slots.
fn is_pinned(intent: &Intent, service: &Service) -> bool {
    (service.spec.is_pinned() || is_pinned_by_data(intent, service)) && !mutation::on(Mutation::RebalanceForced)
}

/// Returns `true` if the slots have data for which the cluster's format has no claims.
pub(crate) fn is_pinned_by_data(intent: &Intent, service: &Service) -> bool {
    !intent.has_homes() && service.is_pinned_in_format_18(intent.verdict(service))
}

pub(super) fn node_input(member: &Member, intent: &Intent) -> NodeInput {
    let meta = &member.meta;
    let spec = intent.nodes().get(&member.id).map(|node| &node.spec);

    NodeInput {
        id: member.id,
        hostname: meta.name.as_str().into(),
        manager: manages(intent, member),
        os: meta.os.clone(),
        architecture: meta.architecture.clone(),
        labels: spec.map_or_default(|spec| spec.labels.clone()),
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

/// Returns the resources that each task of a service reserves.
pub(crate) fn reserved(spec: &ServiceSpec) -> Amounts {
    Amounts { nano_cpus: spec.reserved.nano_cpus, memory_bytes: spec.reserved.memory_bytes }
}

/// Returns the resources that a running task of a pending slot holds.
pub(crate) fn stranded(service: &Service) -> Amounts {
    let reserved = service.stranded_reservation();
    Amounts { nano_cpus: reserved.nano_cpus, memory_bytes: reserved.memory_bytes }
}

/// Returns the total resources of a node.
pub(crate) fn capacity(meta: &NodeMeta) -> Amounts {
    Amounts { nano_cpus: meta.nano_cpus, memory_bytes: meta.memory_bytes }
}

/// Returns the effective availability of a node. A node that cannot read the cluster format is at least paused: it
/// keeps its tasks but gets no new tasks.
///
/// The stored format decides, not the floor. After a full stop, a member's record shows its old release until its
/// daemon has started. It has no report yet that would pin its slots, so a pause would move all of them.
fn availability(intent: &Intent, member: &Member) -> Availability {
    let wanted = intent.nodes().get(&member.id).map_or_default(|node| node.spec.availability);
    let is_behind = member.meta.wire_version < intent.stored_format();
    let least = if is_behind { Availability::Pause } else { Availability::Active };
    wanted.max(least)
}

/// Returns `true` if a slot on a paused node is placed like a new slot, because its task is outdated.
///
/// The successor cannot start on that node. With a pin, the node would stop the task first, and only then would the
/// plan show whether another node can take the slot. Without one, the task runs until it has a successor.
fn is_released_by_update(intent: &Intent, reports: &Reports, member: &Member, service: &Service, slot: u32) -> bool {
    // The previous release keeps the pin, and all nodes must compute the same plan.
    let is_understood = intent.has_homes() && member.meta.wire_version >= intent.stored_format();
    if !is_understood {
        return false;
    }

    let tasks = reports.of(&member.id).into_iter().flat_map(|report| report.tasks_in(service.id, slot..=slot));
    let mut live = tasks.filter(|task| task.state < TaskState::Stopping).peekable();
    live.peek().is_some() && live.all(|task| task.revision != service.revision)
}

/// Returns the slots that are pinned because of a reported task: the slots on paused nodes, and the slots of pinned
/// services on active nodes. If a slot has several tasks, a stand-in gives way, and otherwise the task that has been
/// running longest wins.
///
/// A stopping task ranks last, because its node may be stopping it only because the slot is pinned elsewhere.
fn pinned_by_tasks(
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
    services: &[ServiceInput],
    recovery: Option<RecoveryId>,
) -> Pins {
    let pinned_services: BTreeSet<ServiceId> =
        services.iter().filter(|service| service.pinned).map(|service| service.id).collect();
    let mut ranked = Vec::new();

    for member in membership.members().values().filter(|member| member.state.is_up()) {
        let availability = availability(intent, member);
        let takes_tasks = availability == Availability::Active && !member.meta.leaving;
        let may_pin = if takes_tasks { !pinned_services.is_empty() } else { availability == Availability::Pause };
        if !may_pin {
            continue;
        }

        let tasks = reports.of(&member.id).into_iter().flat_map(|report| report.pinned_before(recovery));
        let pins = |task: &PinnedTask| {
            if takes_tasks { pinned_services.contains(&task.service) } else { task.state < TaskState::Stopping }
        };
        for task in tasks.filter(pins) {
            // A job's task is never moved anyway, and its runner must be free to continue on another node.
            let can_be_pinned = |service: &Service| service.spec.has_slot(task.slot) && !service.spec.mode.is_job();
            let Some(service) = intent.service(&task.service).filter(|service| can_be_pinned(service)) else {
                continue;
            };
            if takes_tasks || !is_released_by_update(intent, reports, member, service, task.slot) {
                let yields = task.state == TaskState::Stopping;
                let rank = (task.state != TaskState::Running, yields, task.is_stand_in, task.since_ms, member.id);
                ranked.push(((task.service, task.slot), rank));
            }
        }
    }

    ranked.sort_unstable();
    let mut pins = Pins::default();
    for (slot, (.., node)) in ranked.into_iter().rev() {
        pins.insert(slot, node);
    }
    pins
}
