//! Delays the stop signal of a task until the HTTPS proxies have finished their requests to it.
//!
//! A proxy closes its connections to a task that has left its table as soon as they are idle. The task's node
//! therefore only has to look at the task's sockets, and needs no message from other nodes.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use shoal_api::units::parse_duration;
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::view::TaskView;
use shoal_cluster::{TaskId, Views};
use shoal_containers::ContainerState;
use shoal_sys::sockets::SocketTable;
use tokio::time::{Instant, sleep};

use super::Executor;

/// The service label that limits the wait.
const LABEL: &str = "shoal.https.drain";
const DEFAULT_LIMIT: Duration = Duration::from_secs(30);
pub(super) const LIMIT_MAX: Duration = Duration::from_mins(5);
/// The limit for the last task of a service. It is short because new requests wait for the replacement.
pub(super) const LAST_TASK_LIMIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the longest wait for the tasks of a service, or an error if its label is invalid.
pub fn of_service(spec: &ServiceSpec) -> Result<Duration, String> {
    let Some(text) = spec.labels.get(LABEL) else { return Ok(DEFAULT_LIMIT) };
    let limit = parse_duration(text).map_err(|reason| format!("invalid label {LABEL}: {reason}"))?;

    if limit > LIMIT_MAX {
        return Err(format!("invalid label {LABEL}={text}: the maximum is 5m"));
    }
    Ok(limit)
}

/// Returns the longest wait for a task. A fenced task must stop before another node replaces it, so it never waits.
pub fn of_task(views: &Views, task: &TaskView) -> Duration {
    let service = service_of(views, task).filter(|service| !service.https_ms.is_empty() && !service.spec.is_fenced());
    service.map_or_default(|service| of_service(&service.spec).unwrap_or(DEFAULT_LIMIT))
}

/// Waits until no proxy has a connection to a task, for at most `limit` or the limit of its service.
pub(super) async fn wait(executor: &Executor, id: TaskId, limit: Duration) {
    let started = Instant::now();
    let is_due =
        |views: &Views| views.task(&id).is_none_or(|task| started.elapsed() >= of_task(views, task).min(limit));
    if is_due(&executor.views.borrow()) {
        return;
    }

    let state = executor.runtime.status(&id.to_string()).map(|status| status.state);
    let Some(ContainerState::Running { pid }) = state else { return };
    let Ok(table) = SocketTable::of_process(pid).await else { return };

    loop {
        let views = executor.views.borrow().clone();
        if is_due(&views) || !has_requests(&table, &views, &id) {
            return;
        }
        drop(views);
        sleep(POLL_INTERVAL).await;
    }
}

fn has_requests(table: &SocketTable, views: &Views, id: &TaskId) -> bool {
    let Some(task) = views.task(id) else { return false };
    let Some(service) = service_of(views, task) else { return false };
    let specs = [&service.spec].into_iter().chain(service.history.iter().map(|version| &version.spec));
    let routes = specs.flat_map(|spec| spec.https_routes().unwrap_or_default());
    let ports: BTreeSet<u16> = routes.map(|(_, target)| target.port).collect();

    // The proxy of a node that is down never closes its connections.
    let up = views.members.iter().filter(|member| member.state.is_up());
    let blocks = up.filter_map(|member| views.blocks.get(&member.id));
    let mut proxies: BTreeSet<IpAddr> = blocks.flat_map(|block| block.node().iter().collect::<Vec<_>>()).collect();
    proxies.extend(task.report.addresses.iter().filter_map(local_source));

    table.has_connection(|port, client| ports.contains(&port) && proxies.contains(&client)).unwrap_or(false)
}

/// Returns the address from which this node's own proxy connects to a local task. The kernel chooses it, and it is
/// usually not the node's overlay address.
fn local_source(task: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if task.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;

    // Connecting a UDP socket selects a route without sending a packet.
    socket.connect((task, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

fn service_of<'a>(views: &'a Views, task: &TaskView) -> Option<&'a Service> {
    views.service(&task.report.service)
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::PARTITION_LABEL;

    use super::*;

    #[test]
    fn only_unfenced_services_with_routes_are_drained() {
        let mut views = crate::testing::views();
        views.tasks[0].report.service = views.services[0].id;
        assert_eq!(of_task(&views, &views.tasks[0]), Duration::ZERO);

        views.services[0].https_ms = vec![1];
        assert_eq!(of_task(&views, &views.tasks[0]), DEFAULT_LIMIT);

        views.services[0].spec.labels.insert(LABEL.to_owned(), "2m".to_owned());
        assert_eq!(of_task(&views, &views.tasks[0]), Duration::from_mins(2));

        views.services[0].spec.labels.insert(PARTITION_LABEL.to_owned(), "fenced".to_owned());
        assert_eq!(of_task(&views, &views.tasks[0]), Duration::ZERO);
    }
}
