//! Fetches the data that must be requested from other nodes, while a page that shows it is open.
//!
//! A page does not wait for a slow node. It first shows placeholders, which its live updates then replace.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::{ImageSummary, Task};
use shoal_api::audit::AuditEntries;
use shoal_api::canary::CanaryStatus;
use shoal_api::requests::RequestEntries;
use shoal_api::resources::{ClusterContainers, ClusterResources, NodeResources, TaskResources};
use shoal_api::status::FailedProbe;
use shoal_api::storage::ClusterVolumes;
use shoal_client::Client;
use shoal_client::options::{AuditOptions, Filters, RequestLogOptions, UsageScope};
use shoal_cluster::intent::model::monitoring::Login;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::Dashboard;
use crate::address::Address;
use crate::format::fraction;
use crate::history::Load;
use crate::snapshot::{Node, Service, State};

/// How long the first rendering of a page waits for other nodes.
const FIRST_WAIT: Duration = Duration::from_millis(100);
/// The time between the first two readings, which are needed for the first CPU figure.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
const HOSTS_INTERVAL: Duration = Duration::from_secs(5);
const TASKS_INTERVAL: Duration = Duration::from_secs(2);
/// Each task that is read makes the interval longer by this much, which bounds the cost of a large service.
const INTERVAL_PER_TASK: Duration = Duration::from_millis(40);
/// Measuring volumes reads their directories.
const VOLUMES_INTERVAL: Duration = Duration::from_mins(1);
const REQUESTS_INTERVAL: Duration = Duration::from_secs(3);
const REQUEST_ENTRIES: usize = 1_000;
const AUDIT_INTERVAL: Duration = Duration::from_secs(10);
const AUDIT_ENTRIES: usize = 100;

/// A field is `None` until its first response has arrived.
#[derive(Clone, Debug, Default)]
pub(crate) struct Measurements {
    /// The usage of the hosts that have responded, by node ID.
    pub(crate) hosts: Option<BTreeMap<String, HostUsage>>,
    /// The usage of tasks, by task ID.
    pub(crate) tasks: BTreeMap<String, Usage>,
    /// A failing health check of the service that the page shows.
    pub(crate) probe: Option<FailedProbe>,
    pub(crate) canary: Option<CanaryStatus>,
    /// The task that the page shows, as the API describes it. The inner value is `None` if no node knows the task.
    pub(crate) inspected: Option<Option<Task>>,
    pub(crate) containers: Option<Arc<Result<ClusterContainers, String>>>,
    /// The usage of standalone containers, by container ID.
    pub(crate) container_usage: BTreeMap<String, Usage>,
    /// The images of this node.
    pub(crate) images: Vec<ImageSummary>,
    pub(crate) volumes: Option<Result<ClusterVolumes, String>>,
    pub(crate) requests: Option<Arc<Result<RequestEntries, String>>>,
    pub(crate) audit: Option<Result<AuditEntries, String>>,
}

#[derive(Clone, Debug)]
pub(crate) struct HostUsage {
    /// The busy fraction of all CPUs. `None` after the first reading.
    pub(crate) cpu: Option<f64>,
    pub(crate) reading: NodeResources,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Usage {
    /// The number of CPUs that are kept busy.
    pub(crate) cpus: f64,
    pub(crate) memory_bytes: u64,
}

impl Measurements {
    /// Returns the sum of all measured tasks.
    pub(crate) fn load_of_tasks(&self) -> Option<Load> {
        (!self.tasks.is_empty()).then(|| Load {
            cpu: self.tasks.values().map(|task| task.cpus).sum(),
            memory_bytes: self.tasks.values().map(|task| task.memory_bytes as f64).sum(),
            disk_bytes: 0.0,
        })
    }

    /// Returns the total of those nodes that have responded. Each node's CPU counts by the node's size.
    pub(crate) fn usage_of(&self, nodes: &[&Node]) -> Option<HostUsage> {
        let hosts = self.hosts.as_ref()?;
        let mut total: Option<NodeResources> = None;
        let mut busy = 0.0;
        let mut capacity = 0.0;

        for node in nodes.iter().filter(|node| node.state.is_up()) {
            let Some(HostUsage { cpu, reading }) = hosts.get(&node.id.to_string()) else { continue };
            let sum = total.get_or_insert_default();
            sum.memory_used_bytes = sum.memory_used_bytes.saturating_add(reading.memory_used_bytes);
            sum.memory_total_bytes = sum.memory_total_bytes.saturating_add(reading.memory_total_bytes);
            sum.disk_used_bytes = sum.disk_used_bytes.saturating_add(reading.disk_used_bytes);
            sum.disk_free_bytes = sum.disk_free_bytes.saturating_add(reading.disk_free_bytes);
            if let Some(cpu) = cpu {
                busy += cpu * node.capacity.nano_cpus as f64;
                capacity += node.capacity.nano_cpus as f64;
            }
        }
        Some(HostUsage { cpu: (capacity > 0.0).then(|| busy / capacity), reading: total? })
    }

    pub(crate) fn load_of(&self, nodes: &[&Node]) -> Option<Load> {
        let HostUsage { cpu, reading } = self.usage_of(nodes)?;
        Some(Load {
            cpu: cpu?,
            memory_bytes: reading.memory_used_bytes as f64,
            disk_bytes: reading.disk_used_bytes as f64,
        })
    }
}

/// Returns the objects of a page that arrive at once, so that its first rendering is usually complete.
pub(crate) async fn first(dashboard: &Dashboard, login: &Login, address: &Address) -> Measurements {
    let measured = watch::Sender::default();
    // A slow node only leaves a placeholder.
    let _ = timeout(FIRST_WAIT, read_objects(&dashboard.api(login), address, &measured)).await;
    measured.send_replace(Measurements::default())
}

/// Keeps the measurements of a page current. Returns at once if the page has none.
pub(crate) async fn poll(
    dashboard: &Dashboard,
    login: &Login,
    address: &Address,
    measured: &watch::Sender<Measurements>,
) {
    let api = &dashboard.api(login);
    let objects = async {
        sleep(FIRST_INTERVAL).await;
        while let Some(pause) = read_objects(api, address, measured).await {
            sleep(pause).await;
        }
    };
    let volumes = async {
        while let ["nodes", _] = address.segments().as_slice() {
            let volumes = api.unmeasured_volumes().await.map_err(|error| error.to_string());
            measured.send_modify(|measured| measured.volumes = Some(volumes));
            sleep(VOLUMES_INTERVAL).await;
        }
    };
    tokio::join!(objects, volumes, poll_figures(dashboard, api, address, measured));
}

/// Reads the task or the containers of a page, and returns the time until the next reading.
async fn read_objects(api: &Client, address: &Address, measured: &watch::Sender<Measurements>) -> Option<Duration> {
    match address.segments().as_slice() {
        ["nodes", name] => Some(read_containers(api, Some(name), measured).await),
        ["containers"] => Some(read_containers(api, None, measured).await),
        ["search"] if address.given("q").is_some() => Some(read_containers(api, None, measured).await),
        ["tasks", id] => {
            let task = api.task(id).await.ok();
            measured.send_modify(|measured| measured.inspected = Some(task));
            Some(HOSTS_INTERVAL)
        }
        _ => None,
    }
}

async fn read_containers(api: &Client, node: Option<&str>, measured: &watch::Sender<Measurements>) -> Duration {
    let current = api.cluster_containers(node).await.map_err(|error| error.to_string());
    let counters = current.as_ref().map_or_default(container_counters);
    let count: usize = current.iter().flat_map(|all| all.nodes.values()).map(|node| node.containers.len()).sum();

    measured.send_modify(|measured| {
        if let Some(Ok(previous)) = measured.containers.as_deref() {
            measured.container_usage = usage_between(&container_counters(previous), &counters);
        }
        measured.containers = Some(Arc::new(current));
    });
    HOSTS_INTERVAL + INTERVAL_PER_TASK * count as u32
}

fn container_counters(all: &ClusterContainers) -> BTreeMap<String, TaskResources> {
    let containers = all.nodes.values().flat_map(|node| &node.containers);
    containers.filter_map(|container| Some((container.id.clone(), container.usage?))).collect()
}

async fn poll_figures(dashboard: &Dashboard, api: &Client, address: &Address, measured: &watch::Sender<Measurements>) {
    let mut previous = None;
    loop {
        let pause = match address.segments().as_slice() {
            [] | ["nodes"] => read_usage(api, UsageScope::Hosts, &mut previous, measured).await,
            ["nodes", name] => read_usage(api, UsageScope::Node(name), &mut previous, measured).await,
            ["services", name] => {
                let pause = read_usage(api, UsageScope::Service(name), &mut previous, measured).await;
                let snapshot = dashboard.backend.snapshot().ok();
                if let Some(service) = snapshot.as_ref().and_then(|snapshot| snapshot.service(name)) {
                    let probe = failed_probe(api, service).await;
                    measured.send_modify(|measured| measured.probe = probe);
                    let canary = if service.has_canary() { api.canary(name).await.unwrap_or_default() } else { None };
                    measured.send_modify(|measured| measured.canary = canary);
                }
                pause
            }
            ["tasks", id] => {
                let snapshot = dashboard.backend.snapshot().unwrap_or_default();
                let Some((service, task)) = snapshot.task(id) else { return };
                let Some(node) = task.node.map(|node| snapshot.nodes[node].id.to_string()) else { return };
                if service.has_health_check {
                    let probe =
                        probe_of_slot(api, service, task.slot).await.filter(|probe| probe.task.starts_with(*id));
                    measured.send_modify(|measured| measured.probe = probe);
                }
                read_usage(api, UsageScope::Node(&node), &mut previous, measured).await
            }
            ["images"] => {
                let images = api.images(&Filters::none()).await.unwrap_or_default();
                measured.send_modify(|measured| measured.images = images);
                VOLUMES_INTERVAL
            }
            ["volumes"] => {
                let volumes = api.cluster_volumes(&Filters::none()).await.map_err(|error| error.to_string());
                measured.send_modify(|measured| measured.volumes = Some(volumes));
                VOLUMES_INTERVAL
            }
            ["requests"] => read_requests(api, address, measured).await,
            ["audit"] => {
                let [text, until] = ["q", "until"].map(|name| address.given(name));
                let options = AuditOptions { tail: AUDIT_ENTRIES, text, until, ..AuditOptions::default() };
                let audit = api.audit(options).await.map_err(|error| error.to_string());
                measured.send_modify(|measured| measured.audit = Some(audit));
                AUDIT_INTERVAL
            }
            _ => return,
        };
        sleep(pause).await;
    }
}

/// Adds the new entries of the proxies' logs, and returns the time until the next reading.
async fn read_requests(api: &Client, address: &Address, measured: &watch::Sender<Measurements>) -> Duration {
    let earlier = measured.borrow().requests.as_deref().cloned().and_then(Result::ok);
    let options = RequestLogOptions {
        tail: REQUEST_ENTRIES,
        service: address.given("of"),
        only_errors: address.given("errors").is_some(),
        only_slow: address.given("slow").is_some(),
        with_counts: true,
        text: address.given("q").map(str::trim),
        after: earlier.as_ref().map(|earlier| earlier.cursor.as_str()),
        ..RequestLogOptions::default()
    };

    let requests = api.request_log(options).await.map_err(|error| error.to_string()).map(|later| {
        let Some(mut all) = earlier else { return later };
        all.add(later.tail.entries, later.counts, REQUEST_ENTRIES);
        all.tail.has_more |= later.tail.has_more;
        // A node that responds again also sends what it has logged in the meantime, but other gaps remain.
        all.tail.unanswered = later.tail.unanswered;
        all.incomplete.extend(later.incomplete);
        RequestEntries { cursor: later.cursor, has_access_log: later.has_access_log, ..all }
    });
    measured.send_modify(|measured| measured.requests = Some(Arc::new(requests)));
    REQUESTS_INTERVAL
}

/// Takes one reading, and returns the time until the next reading.
async fn read_usage(
    api: &Client,
    scope: UsageScope<'_>,
    previous: &mut Option<ClusterResources>,
    measured: &watch::Sender<Measurements>,
) -> Duration {
    let current = api.resources(scope).await.unwrap_or_default();
    let (hosts, tasks) = rates(previous.as_ref(), &current);
    measured.send_modify(|measured| {
        measured.hosts = Some(hosts);
        measured.tasks = tasks;
    });

    let count: usize = current.nodes.values().map(|node| node.tasks.len()).sum();
    match previous.replace(current) {
        None => FIRST_INTERVAL,
        Some(_) if scope == UsageScope::Hosts => HOSTS_INTERVAL,
        Some(_) => TASKS_INTERVAL + INTERVAL_PER_TASK * count as u32,
    }
}

/// Computes the usage between two readings. A task that is only in the current reading is left out.
fn rates(
    previous: Option<&ClusterResources>,
    current: &ClusterResources,
) -> (BTreeMap<String, HostUsage>, BTreeMap<String, Usage>) {
    let mut hosts = BTreeMap::new();
    let mut tasks = BTreeMap::new();

    for (id, now) in &current.nodes {
        let before = previous.and_then(|previous| previous.nodes.get(id));
        let cpu = before.and_then(|before| {
            Some(fraction(
                now.cpu_busy_ns.checked_sub(before.cpu_busy_ns)?,
                now.cpu_total_ns.checked_sub(before.cpu_total_ns)?,
            ))
        });
        hosts.insert(id.clone(), HostUsage { cpu, reading: NodeResources { tasks: BTreeMap::new(), ..*now } });

        if let Some(before) = before {
            tasks.extend(usage_between(&before.tasks, &now.tasks));
        }
    }
    (hosts, tasks)
}

fn usage_between(
    previous: &BTreeMap<String, TaskResources>,
    current: &BTreeMap<String, TaskResources>,
) -> BTreeMap<String, Usage> {
    let mut usage = BTreeMap::new();
    for (id, now) in current {
        if let Some(before) = previous.get(id) {
            let elapsed_ns = now.read_ms.saturating_sub(before.read_ms).saturating_mul(1_000_000);
            let cpus = fraction(now.cpu_ns.saturating_sub(before.cpu_ns), elapsed_ns);
            usage.insert(id.clone(), Usage { cpus, memory_bytes: now.memory_bytes });
        }
    }
    usage
}

async fn failed_probe(api: &Client, service: &Service) -> Option<FailedProbe> {
    let is_unhealthy = |state| matches!(state, State::Starting | State::Restarting | State::GivenUp);
    let slot = service.tasks.iter().find(|task| is_unhealthy(task.state))?.slot;
    probe_of_slot(api, service, slot).await
}

async fn probe_of_slot(api: &Client, service: &Service, slot: u32) -> Option<FailedProbe> {
    api.why(&service.id.to_string(), &slot.to_string()).await.ok()?.health
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(seconds: u64) -> ClusterResources {
        let task = TaskResources { read_ms: seconds * 1_000, cpu_ns: seconds * 500_000_000, memory_bytes: 7 };
        let tasks = BTreeMap::from([("task".to_owned(), task)]);
        let node = NodeResources { cpu_busy_ns: seconds, cpu_total_ns: 4 * seconds, tasks, ..NodeResources::default() };
        ClusterResources { nodes: BTreeMap::from([("node".to_owned(), node)]), ..ClusterResources::default() }
    }

    #[test]
    fn rates_need_two_readings_of_one_boot() {
        let (hosts, tasks) = rates(Some(&reading(10)), &reading(12));
        assert_eq!(hosts["node"].cpu, Some(0.25));
        assert_eq!(tasks["task"], Usage { cpus: 0.5, memory_bytes: 7 });

        assert_eq!(rates(None, &reading(12)).0["node"].cpu, None);
        assert_eq!(rates(Some(&reading(12)), &reading(1)).0["node"].cpu, None);
    }
}
