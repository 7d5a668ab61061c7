//! Ends the default stop delay of a task as soon as nothing uses the task.
//!
//! Every doubt leaves the full delay in force. See `docs/internals/rollouts.md#draining`.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use shoal_cluster::intent::model::service::network::{EndpointMode, Port, Protocol, PublishMode};
use shoal_cluster::intent::model::service::{STOP_DELAY_LABEL, ServiceSpec};
use shoal_cluster::reports::listening::{Families, Listener};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{TaskId, Views};
use shoal_containers::ContainerState;
use shoal_sys::sockets::SocketTable;
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

use super::{Executor, order_of};
use crate::network::names::EPHEMERAL_PORTS;

/// The shortest time that packets get to arrive if a node has sent them just before its confirmation.
const TRANSIT_MIN: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns `true` if all nodes confirm that they send no new clients to a task.
pub type ConfirmFn = Arc<dyn Fn(TaskId) -> BoxFuture<'static, bool> + Send + Sync>;

/// Returns `true` once a stopping task is unused, or `false` if that cannot be known. The caller limits the wait.
pub(super) async fn becomes_unused(executor: &Executor, id: TaskId, confirm: ConfirmFn) -> bool {
    let Some(container) = executor.runtime.status(&id.to_string()) else { return false };
    let ContainerState::Running { pid } = container.state else { return false };
    let Some(order) = order_of(&container) else { return false };
    if order.spec.container.host_network || !is_eligible(&executor.views.borrow(), &id) {
        return false;
    }

    let asked = Instant::now();
    if !confirm(id).await {
        return false;
    }
    // Slow confirmations indicate long links or busy nodes, which delay packets too.
    let took = asked.elapsed();
    debug!(?took, "all nodes have released the task");
    sleep(took.max(TRANSIT_MIN)).await;

    let Ok(sockets) = SocketTable::of_process(pid).await else { return false };
    loop {
        let views = Arc::clone(&executor.views.borrow());
        if is_eligible(&views, &id) && others_listen(&views, &id) && !sockets.may_have_clients().unwrap_or(true) {
            info!(task = %id, service = %order.service_name, "stopping an unused task early");
            return true;
        }
        drop(views);
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns `true` if a task has the default delay, and its service lets shoal choose the task for each client.
fn is_eligible(views: &Views, id: &TaskId) -> bool {
    let Some(task) = views.task(id) else { return false };
    let Some(service) = views.service(&task.report.service) else { return false };
    let mut own_versions = service.history.iter().filter(|version| version.revision == task.report.revision);

    // A node that shuts down closes its ports after its last task, and external load balancers need time to notice.
    views.member(&task.node).is_some_and(|member| !member.meta.leaving)
        && !service.spec.labels.contains_key(STOP_DELAY_LABEL)
        && is_balanced(&service.spec)
        && own_versions.all(|version| is_balanced(&version.spec))
}

fn is_balanced(spec: &ServiceSpec) -> bool {
    let is_tcp_ingress = |port: &Port| port.mode == PublishMode::Ingress && port.protocol == Protocol::Tcp;
    spec.endpoint.mode == EndpointMode::Vip && spec.endpoint.ports.iter().all(is_tcp_ingress)
}

/// Returns `true` if the service's running tasks listen on all ports of this task.
///
/// A task without a health check counts as running before it listens. An update must not replace all tasks in the time
/// that one of them needs to start.
fn others_listen(views: &Views, id: &TaskId) -> bool {
    let (Some(task), Some(listeners)) = (views.task(id), views.listening.get(id)) else { return false };
    let needed: Vec<Listener> =
        listeners.iter().filter(|own| own.families != Families::NONE && !EPHEMERAL_PORTS.contains(&own.port)).collect();

    let tasks = views.tasks_of(&task.report.service).iter();
    tasks.filter(|other| other.reachable && other.report.state == TaskState::Running).all(|other| {
        let Some(theirs) = views.listening.get(&other.report.id) else { return false };
        // Ephemeral ports may differ from task to task, so only their number is compared.
        theirs.len() >= listeners.len()
            && needed.iter().all(|own| theirs.families(own.protocol, own.port) != Families::NONE)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: TaskId = TaskId([1; 16]);
    const NEW: TaskId = TaskId([2; 16]);

    fn views() -> Views {
        let mut views = crate::testing::views();
        let tasks = [(OLD, TaskState::Stopping), (NEW, TaskState::Running)].map(|(id, state)| {
            let mut task = views.tasks[0].clone();
            task.report.service = views.services[0].id;
            task.report.id = id;
            task.report.state = state;
            task.reachable = true;
            task
        });
        views.tasks = tasks.into_iter().collect();
        views
    }

    fn allows(change: fn(&mut ServiceSpec)) -> bool {
        let mut views = views();
        let spec = &mut views.services[0].spec;
        let mode = PublishMode::Ingress;
        spec.endpoint.ports =
            vec![Port { name: String::new(), protocol: Protocol::Tcp, target: 80, published: 80, mode }];
        change(spec);
        is_eligible(&views, &OLD)
    }

    #[test]
    fn own_delay_and_direct_clients_keep_the_delay() {
        assert!(allows(|_| {}));
        assert!(!allows(|spec| spec.labels.extend([(STOP_DELAY_LABEL.to_owned(), "1.5s".to_owned())])));
        assert!(!allows(|spec| spec.endpoint.mode = EndpointMode::DnsRr));
        assert!(!allows(|spec| spec.endpoint.ports[0].mode = PublishMode::Host));
        assert!(!allows(|spec| spec.endpoint.ports[0].protocol = Protocol::Udp));
    }

    fn is_covered(old: &[u16], new: &[u16]) -> bool {
        let mut views = views();
        for (id, ports) in [(OLD, old), (NEW, new)] {
            let listeners =
                ports.iter().map(|&port| Listener { protocol: Protocol::Tcp, port, families: Families::V4 });
            Arc::make_mut(&mut views.listening).insert(id, listeners.collect());
        }
        others_listen(&views, &OLD)
    }

    #[test]
    fn update_waits_until_the_new_tasks_listen() {
        assert!(!others_listen(&views(), &OLD), "nothing is known");
        assert!(!is_covered(&[80], &[]));
        assert!(!is_covered(&[80], &[9_090]));
        assert!(!is_covered(&[50_051], &[]));
        assert!(is_covered(&[80, 40_000], &[80, 40_001]));
        assert!(is_covered(&[], &[]));
    }
}
