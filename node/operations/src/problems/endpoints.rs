//! Finds the ports and HTTPS routes on which a service does not answer.

use std::collections::BTreeSet;

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::https::{HTTPS_LABEL, Route, Target};
use shoal_cluster::intent::model::service::network::{Port, Protocol};
use shoal_cluster::reports::attempts::Next;
use shoal_cluster::reports::listening::Listeners;
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_cluster::{TaskId, Views};
use shoal_engine::network::ports::shown;

use super::{Fix, clients, in_stack, problem, quoted, slots, task_with};
use crate::describe::advice::{Change, Edit};
use crate::describe::names::node_name;
use crate::describe::ports::addresses::{self, Outage};
use crate::describe::{ports, tasks};

/// The time that a new task has to open a port.
const PORT_GRACE_MS: u64 = 30_000;
/// The time that a new task has to open a port on which another task of the service listens.
const SLOW_START_GRACE_MS: u64 = 300_000;
/// The maximum number of ports in one message.
const NAMED_MAX: usize = 8;

/// A way in which clients reach a port of the tasks.
enum Entrance {
    Published(Port),
    Route(Route, Target),
}

impl Entrance {
    fn target(&self) -> (Protocol, u16) {
        match self {
            Self::Published(port) => (port.protocol, port.target),
            Self::Route(_, target) => (Protocol::Tcp, target.port),
        }
    }
}

/// An entrance, and a task that does not listen on its port.
struct Closed<'a> {
    entrance: &'a Entrance,
    task: &'a TaskView,
    listeners: &'a Listeners,
    /// Whether another task listens on the port.
    is_served: bool,
}

pub(super) fn of(views: &Views, service: &Service, now_ms: u64) -> impl Iterator<Item = Problem> + use<> {
    let closed = if ProblemKind::PortNotListening.is_ignored_by(&service.spec.labels) {
        None
    } else {
        not_listening(views, service, now_ms)
    };

    // A closed port explains why the proxy cannot connect to a task, but not the errors of other ports and tasks.
    let is_explained = |task: &TaskView| closed.is_some() && has_closed_route(views, service, task);
    let failing = clients::failing_requests(views, service, is_explained);
    // A hanging task shows in its requests and in its sockets.
    let of_port =
        if closed.is_some() || failing.is_some() { closed } else { clients::failing_connections(views, service) };

    [of_port, failing, missing_address(views, service), conflict(views, service), inactive_label(service)]
        .into_iter()
        .flatten()
}

/// Returns the running tasks that fail the proxy's requests, although they listen on the ports of all routes.
pub(crate) fn tasks_that_fail_requests(views: &Views, service: &Service) -> BTreeSet<TaskId> {
    let failing = clients::failing_tasks(views, service, clients::fails_requests).into_iter().map(|it| it.task);
    failing.filter(|task| !has_closed_route(views, service, task)).map(|task| task.report.id).collect()
}

fn has_closed_route(views: &Views, service: &Service, task: &TaskView) -> bool {
    let Some(listeners) = views.listening.get(&task.report.id) else { return false };
    service.https_claims().any(|(_, target, _)| !listeners.serves((Protocol::Tcp, target.port)))
}

/// Returns `true` if a port is closed, even if its task still has time to open it.
pub(super) fn is_still_closed(views: &Views, service: &Service, now_ms: u64) -> bool {
    !ProblemKind::PortNotListening.is_ignored_by(&service.spec.labels)
        && not_listening(views, service, now_ms + SLOW_START_GRACE_MS + 1).is_some()
}

fn entrances(service: &Service) -> Vec<Entrance> {
    let mut entrances: Vec<_> =
        service.https_claims().map(|(route, target, _)| Entrance::Route(route, target)).collect();

    let spec = &service.spec;
    entrances.extend(spec.endpoint.steady_ports().into_iter().cloned().map(Entrance::Published));
    entrances
}

fn not_listening(views: &Views, service: &Service, now_ms: u64) -> Option<Problem> {
    let entrances = entrances(service);
    let Some(first) = entrances.first() else { return on_loopback(views, service, now_ms) };
    if let Some(found) = completed(views, service, first) {
        return Some(found);
    }

    let closed = closed_ports(views, service, &entrances, now_ms);
    let (first, others) = closed.split_first()?;
    Some(describe_closed(views, service, first, others))
}

/// Returns `true` if more than one port is closed. An alert for an unused port must not hide the port that matters.
pub(super) fn has_several_closed_ports(views: &Views, service: &Service, now_ms: u64) -> bool {
    closed_ports(views, service, &entrances(service), now_ms).len() > 1
}

fn closed_ports<'a>(views: &'a Views, service: &Service, entrances: &'a [Entrance], now_ms: u64) -> Vec<Closed<'a>> {
    let revision = service.revision;
    let running =
        views.tasks_of(&service.id).iter().filter(|task| task.reachable && task.report.state == TaskState::Running);
    let running: Vec<_> = running.filter_map(|task| Some((task, views.listening.get(&task.report.id)?))).collect();

    let mut targets = BTreeSet::new();
    let mut closed = Vec::new();
    for entrance in entrances.iter().filter(|entrance| targets.insert(entrance.target())) {
        let is_served = running.iter().any(|(_, listeners)| listeners.serves(entrance.target()));
        let grace_ms = if is_served { SLOW_START_GRACE_MS } else { PORT_GRACE_MS };

        // A task of an earlier revision gets its traffic on the ports of that revision.
        let is_due =
            |task: &TaskView| task.report.revision == revision && now_ms.abs_diff(task.report.since_ms) > grace_ms;
        let deaf = running.iter().find(|(task, listeners)| is_due(task) && !listeners.serves(entrance.target()));
        closed.extend(deaf.map(|&(task, listeners)| Closed { entrance, task, listeners, is_served }));
    }
    closed
}

/// Reports a service whose tasks had all completed before it got its port, or under an earlier release. Such a
/// service is not degraded, but nothing answers its clients.
fn completed(views: &Views, service: &Service, entrance: &Entrance) -> Option<Problem> {
    let numbers = tasks::numbers(views, service);
    let are_done =
        numbers.iter().all(|slot| views.attempts.get(&(service.id, *slot)).is_some_and(|past| past.next == Next::Done));
    if numbers.is_empty() || !are_done {
        return None;
    }

    let name = service.spec.name.as_str();
    let summary = format!("Service {name} does not listen on port {}", shown(entrance.target()));
    let cause = "All its tasks have exited with code 0, and its restart policy does not replace them.";
    Some(problem(ProblemKind::PortNotListening, name, &summary, cause, slots::restart_always(service)))
}

fn describe_closed(views: &Views, service: &Service, first: &Closed<'_>, others: &[Closed<'_>]) -> Problem {
    let Closed { entrance, task, listeners, is_served } = *first;
    let name = service.spec.name.as_str();
    let target = shown(entrance.target());
    let source = match entrance {
        Entrance::Published(port) => format!("Published port {}", port.published),
        Entrance::Route(route, _) => format!("Route {route}"),
    };

    let open: Vec<_> = listeners.iter().take(NAMED_MAX).map(|open| shown((open.protocol, open.port))).collect();
    let open = if open.is_empty() { "no port".to_owned() } else { open.join(", ") };
    let cause = format!(
        "{source} leads to port {target}, but {} listens on {open}. Ports that are bound to 127.0.0.1 do not count.",
        slots::name(views, service, task.report.slot)
    );

    // The summary names every port, because an alert is repeated only if it has changed.
    let mut summary = format!("Service {name} does not listen on port {target}");
    for other in others.iter().take(NAMED_MAX) {
        summary += &format!(" or {}", shown(other.entrance.target()));
    }

    let fix = if is_served { Fix::read_logs(service) } else { check_target(service, entrance) };
    problem(ProblemKind::PortNotListening, name, &summary, &cause, fix)
}

/// The advice never names another port. A task that is still starting may only have opened the port of a debugger,
/// which must not be published.
fn check_target(service: &Service, entrance: &Entrance) -> Fix {
    let setting = match (in_stack(&service.spec), entrance) {
        (Some((_, name)), Entrance::Published(_)) => format!("`services.{name}.ports` in the stack file"),
        (Some((_, name)), Entrance::Route(..)) => {
            format!("`{HTTPS_LABEL}` in `services.{name}.deploy.labels` in the stack file")
        }
        (None, Entrance::Published(_)) => "the target of the published port".to_owned(),
        (None, Entrance::Route(..)) => format!("the label {HTTPS_LABEL}"),
    };
    let advice = format!(
        "If the server starts slowly, add a health check. Otherwise, correct its address or {setting}. Read its output:"
    );
    Fix { advice, ..Fix::read_logs(service) }
}

/// Reports a server that other services cannot reach. With a published port or a route, that port is checked instead.
fn on_loopback(views: &Views, service: &Service, now_ms: u64) -> Option<Problem> {
    let (task, port) = task_with(views, service, Symptom::LoopbackOnly)?;
    // Databases often listen only locally while they create their first files.
    if now_ms.abs_diff(task.report.since_ms) <= PORT_GRACE_MS {
        return None;
    }

    let name = service.spec.name.as_str();
    let port = shown((Protocol::Tcp, port.parse().ok()?));
    let summary = format!("Service {name} listens on port {port} only at a loopback address");
    let cause = format!(
        "The image exposes port {port}, but {} has bound it to 127.0.0.1 or ::1, where other tasks cannot reach it.",
        slots::task_on_node(views, service, task)
    );
    let advice = "If other services need this port, configure the server to listen on 0.0.0.0. Read its output:";
    let fix = Fix { advice: advice.to_owned(), ..Fix::read_logs(service) };
    Some(problem(ProblemKind::PortNotListening, name, &summary, &cause, fix))
}

fn missing_address(views: &Views, service: &Service) -> Option<Problem> {
    let (address, outage) = addresses::outage(views, service)?;
    let (cause, fix) = match outage {
        Outage::OnNoNode => {
            let advice = "Start the interface or the VPN that had it, or publish the port on another address. List a \
                          node's addresses there:";
            ("No node has this address.".to_owned(), Fix::new(advice, "ip -brief address"))
        }
        Outage::NodeDown(node) => {
            let advice = "Start that node, or publish the port on an address of another node. List the nodes:";
            (
                format!("Node {} had this address, and is down.", node_name(views, &node)),
                Fix::new(advice, "shoal node ls"),
            )
        }
        Outage::NotWithTasks(node) => {
            let node = node_name(views, &node);
            let constraint = format!("node.hostname=={node}");
            let edit = Edit::AddItem("deploy.placement.constraints", &constraint);
            let change = Change::update(&service.spec, &format!("--constraint-add {}", quoted(&constraint)), &[edit]);
            let cause = format!("The port has mode=host, and no task runs on node {node}, which has this address.");
            (cause, Fix::change("Run the service on that node", change))
        }
    };

    let name = service.spec.name.as_str();
    let summary = format!("Service {name} cannot be reached at {address}");
    Some(problem(ProblemKind::PortAddressMissing, name, &summary, &cause, fix))
}

/// Reports a port or a route that two services have claimed on different sides of a partition.
fn conflict(views: &Views, service: &Service) -> Option<Problem> {
    let causes = ports::conflicts(views, service);
    if causes.is_empty() {
        return None;
    }

    let name = service.spec.name.as_str();
    let summary = format!("Another service has a port or a route of service {name}");
    let advice = "Remove it from one of the services. Show the ports and labels of this service:";
    let fix = Fix::new(advice, format!("shoal service inspect {name}"));
    Some(problem(ProblemKind::EndpointConflict, name, &summary, &causes.join("; "), fix))
}

fn inactive_label(service: &Service) -> Option<Problem> {
    let value = service.spec.labels.get(HTTPS_LABEL)?;
    let cause = ports::inactive_label(service)?;

    let name = service.spec.name.as_str();
    let label = quoted(&format!("{HTTPS_LABEL}={value}"));
    let command = format!(
        "shoal service update --label-rm {HTTPS_LABEL} {name} && shoal service update --label-add {label} {name}"
    );
    let fix = Fix::new("Set the label again:", command);
    Some(problem(ProblemKind::LabelInactive, name, &format!("Service {name} has no HTTPS routes"), &cause, fix))
}
