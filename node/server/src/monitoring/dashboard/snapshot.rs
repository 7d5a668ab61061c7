//! Converts the views to the snapshot from which the dashboard renders its pages.

use std::collections::BTreeMap;

use shoal_api::backups::ShownSchedule;
use shoal_api::escape;
use shoal_api::services::STACK_LABEL;
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::home::HomeKind;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::object::BUILT_IN;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::network::{Port, PublishMode};
use shoal_cluster::membership::member::{Member, Role};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, Views};
use shoal_dashboard::history::Deployment;
use shoal_dashboard::snapshot as shown;
use shoal_dashboard::snapshot::{Snapshot, State};
use shoal_engine::network::containers::built_in_id;
use shoal_engine::network::ports;
use shoal_operations::backups::summary as backups;
use shoal_operations::describe::names::image_text;
use shoal_operations::describe::{conditions, evidence, rollouts, schedules, tasks};
use shoal_operations::monitoring::MonitoringAccess;
use shoal_operations::problems;
use shoal_operations::status::{self, Activity, Cause, ServiceStatus, SlotStatus};

use crate::engine::volumes::cluster::services_by_volume;
use crate::swarm::spec::mode_word;

/// The maximum number of slots without a task that are listed for each service.
const WAITING_MAX: usize = 2_000;
/// The maximum number of published ports that are listed for each service.
const PORTS_MAX: usize = 16;

/// The position of each node in [`Snapshot::nodes`].
type NodeIndex = BTreeMap<NodeId, usize>;

pub(super) fn of(node: &MonitoringAccess, views: &Views) -> Snapshot {
    let mut members: Vec<&Member> = views.listed().filter(|member| !views.removed.contains_key(&member.id)).collect();
    members.sort_by_cached_key(|member| shown::natural_order(member.meta.name.as_str()));
    let index: NodeIndex = members.iter().enumerate().map(|(position, member)| (member.id, position)).collect();

    let mut nodes: Vec<shown::Node> = members.iter().map(|member| show_node(views, member)).collect();
    for service in views.services.iter() {
        for position in views.assignments.slots(&service.id).filter_map(|(_, id)| index.get(&id)) {
            nodes[*position].reserved.add(service.spec.reserved);
        }
    }

    let mut snapshot = Snapshot {
        served_by: node.cluster.about.name.to_string(),
        plan: views.agreement.plan,
        intent: views.agreement.intent,
        conflicts: views.conflicts.len() + views.revoked_writes.len(),
        problems: problems::current(&node.cluster, views),
        services: status::all(views, now_ms()).map(|status| show_service(&status, &index)).collect(),
        volumes: volumes(views, &index),
        backups: backups::list(views, now_ms()).schedules.into_iter().map(without_next_run).collect(),
        networks: networks(views),
        nodes,
    };

    snapshot.assign_problems();
    snapshot
}

/// Returns the host name and the path of each route that a service holds.
pub(super) fn routes(views: &Views, service: &Service) -> Vec<String> {
    let held = views.https.holders().filter(|(_, claim)| claim.service == service.id);
    held.map(|(route, _)| format!("{}{}", route.host, route.path)).collect()
}

/// Returns the creation of a service, the start of its last rollout, and the automatic rollback of that rollout.
pub(super) fn deployments(views: &Views, service: &Service) -> Vec<Deployment> {
    let mut times = vec![(service.created_ms, false)];
    if !service.spec.mode.is_job() {
        times.extend(service.rollout.as_ref().map(|rollout| (rollout.started_ms, rollout.backward)));
        let reverted = views.rollouts.get(&service.id).filter(|view| view.verdict.is_back() && !view.verdict.is_open());
        times.extend(reverted.and_then(|view| view.ruled_ms).map(|at_ms| (at_ms, true)));
    }

    let name = &service.spec.name;
    times.into_iter().map(|(at_ms, is_rollback)| Deployment { at_ms, service: name.to_string(), is_rollback }).collect()
}

fn show_node(views: &Views, member: &Member) -> shown::Node {
    let meta = &member.meta;
    let spec = views.nodes.get(&member.id).map(|node| &node.spec);
    let labels = spec.into_iter().flat_map(|spec| &spec.labels).chain(&meta.labels);

    shown::Node {
        id: member.id,
        name: meta.name.to_string(),
        state: member.state,
        is_manager: meta.role == Role::Manager,
        availability: spec.map_or(Availability::Active, |spec| spec.availability),
        address: meta.gossip.ip().to_canonical().to_string(),
        version: meta.software.clone(),
        platform: format!("{}/{}", meta.os, meta.architecture),
        capacity: shown::Amounts { nano_cpus: meta.nano_cpus, memory_bytes: meta.memory_bytes },
        reserved: shown::Amounts::default(),
        labels: labels.map(|(key, value)| format!("{key}={value}")).collect(),
        conditions: conditions::of(views, &member.id).collect(),
        problem: None,
    }
}

fn show_service(status: &ServiceStatus<'_>, index: &NodeIndex) -> shown::Service {
    let ServiceStatus { views, service, .. } = *status;
    let spec = &service.spec;
    let verdict = views.verdict(&service.id);
    let task_spec = &service.spec.task;

    let reported = views.tasks_of(&service.id).iter().map(|task| show_task(status, index, task));
    let slots = status.open().chain(&status.without_node);
    let empty = slots.filter(|slot| slot.tasks.iter().all(|task| !task.reachable || task.report.state.is_final()));
    let unlisted = empty.clone().skip(WAITING_MAX).count();
    let waiting = empty.take(WAITING_MAX).map(|slot| waiting_task(status, index, slot));
    let mut tasks: Vec<shown::Task> = reported.chain(waiting).collect();
    tasks.sort_by_key(|task| (task.slot, task.state.is_history()));

    let canary = views.undecided_canary(&service.id);
    let rollout = views.rollouts.get(&service.id).zip(rollouts::status(views, service));
    shown::Service {
        id: service.id,
        name: spec.name.to_string(),
        stack: spec.labels.get(STACK_LABEL).cloned(),
        mode: mode_word(spec.mode),
        is_job: spec.mode.is_job(),
        is_global: spec.mode.is_global(),
        has_health_check: evidence::has_health_check(views, service),
        is_checked: !evidence::is_unchecked(views, service),
        image: image_text(&task_spec.image).split('@').next().unwrap_or_default().to_owned(),
        updated_ms: service.updated_ms,
        has_history: !service.history.is_empty(),
        replicas: spec.replicas,
        wanted: status.wanted(),
        running: status.working(),
        completed: status.finished(),
        reserved: spec.reserved,
        ports: show_ports(&spec.endpoint.ports),
        routes: routes(views, service),
        deployments: deployments(views, service),
        problem: None,
        rollout: rollout.map(|(view, status)| shown::Rollout {
            verdict,
            has_canary: canary.is_some(),
            needs_promotion: canary.is_some_and(|it| it.policy.hold_ms.is_none() && it.phase.since_ms().is_some()),
            message: status.message.unwrap_or_default(),
            updated: view.arrived,
            total: view.slots,
        }),
        schedule: schedules::status(service, now_ms()),
        tasks,
        unlisted,
    }
}

fn show_task(status: &ServiceStatus<'_>, index: &NodeIndex, task: &TaskView) -> shown::Task {
    let views = status.views;
    let report = &task.report;
    let state = match report.state {
        TaskState::Complete => State::Complete,
        TaskState::Failed => State::Failed,
        TaskState::Shutdown => State::Stopped,
        _ if !task.reachable => State::Lost,
        TaskState::Accepted | TaskState::Preparing => State::Preparing,
        TaskState::Starting => State::Starting,
        TaskState::Running => State::Running,
        TaskState::Stopping => State::Stopping,
    };

    let failure = match status.slot(report.slot) {
        Some(slot @ SlotStatus { activity: Activity::Failing(Cause::CrashLoop(it) | Cause::Overdue(it)), .. })
            if it.report.id == report.id =>
        {
            status.reason(slot)
        }
        _ => problems::failure_of_task(views, task).map(|text| escape::line(text)),
    };
    let failure = failure.map(|text| format!("It {text}."));
    shown::Task {
        id: Some(report.id),
        slot: report.slot,
        address: report.addresses.iter().next(),
        node: index.get(&task.node).copied(),
        state,
        is_outdated: !status.is_current(task),
        is_failing: failure.is_some(),
        since_ms: Some(report.since_ms),
        detail: tasks::error_of(views, task).or(failure).unwrap_or_default(),
    }
}

/// Describes a slot that has no live task.
fn waiting_task(status: &ServiceStatus<'_>, index: &NodeIndex, slot: &SlotStatus<'_>) -> shown::Task {
    let state = match slot.activity {
        Activity::GivenUp(_) => State::GivenUp,
        Activity::Failing(_) | Activity::Starting(Cause::Exited(_)) => State::Restarting,
        _ => State::Pending,
    };

    shown::Task {
        id: None,
        address: None,
        slot: slot.number,
        node: slot.node.and_then(|id| index.get(&id)).copied(),
        state,
        is_outdated: false,
        is_failing: false,
        since_ms: None,
        detail: status.reason(slot).unwrap_or_default(),
    }
}

fn show_ports(ports: &[Port]) -> Vec<String> {
    let mut all = ports.iter().filter_map(show_port);
    let mut shown: Vec<String> = all.by_ref().take(PORTS_MAX).collect();
    let more = all.count();
    if more > 0 {
        shown.push(format!("and {more} more"));
    }
    shown
}

fn show_port(port: &Port) -> Option<String> {
    let on_hosts = if port.mode == PublishMode::Host { " (host)" } else { "" };
    let address = port.address().map_or_default(|address| format!(" on {address}"));
    Some(format!("{}{address} → {}{on_hosts}", ports::shown(port.outside()?), port.target))
}

/// The time of a due run is the current time, which would make every snapshot differ from the previous one.
fn without_next_run(schedule: ShownSchedule) -> ShownSchedule {
    ShownSchedule { next_ms: None, ..schedule }
}

fn volumes(views: &Views, index: &NodeIndex) -> Vec<shown::Volume> {
    let mut services = services_by_volume(views);
    let show = |(name, node): (&VolumeName, &NodeId)| shown::Volume {
        name: name.to_string(),
        host_path: views.homes.get(name).map(|(_, home)| home.path.clone()),
        node: index.get(node).copied(),
        services: services.remove(name.as_str()).into_iter().flatten().collect(),
        backed_up_ms: backups::last_of_volume(views, name, now_ms()).map(|(started_ms, _)| started_ms),
    };
    let homes = views.homes.iter().filter(|(_, (_, home))| home.kind != HomeKind::Shared);
    views.volumes.iter().chain(homes.map(|(name, (node, _))| (name, node))).map(show).collect()
}

fn networks(views: &Views) -> Vec<shown::Network> {
    let new = |id: String, name: &str, is_internal| {
        (name.to_owned(), shown::Network { id, name: name.to_owned(), is_internal, services: Vec::new() })
    };
    let created = views
        .networks
        .values()
        .map(|network| new(network.id.to_string(), network.name.as_str(), network.spec.internal));
    let mut networks: BTreeMap<String, shown::Network> = created.chain([new(built_in_id(), BUILT_IN, false)]).collect();

    for spec in views.services.iter().map(|service| &service.spec) {
        let default = (spec.networks.is_empty() && !spec.task.container.host_network).then_some(BUILT_IN);
        for name in spec.networks.iter().map(|attachment| attachment.network.as_str()).chain(default) {
            if let Some(network) = networks.get_mut(name) {
                network.services.push(spec.name.to_string());
            }
        }
    }
    networks.into_values().collect()
}
