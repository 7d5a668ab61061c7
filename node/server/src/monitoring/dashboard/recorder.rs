//! Records the usage and the HTTPS traffic of the whole cluster for the charts.
//!
//! Every manager records for itself, so the charts of a node that has failed are still there.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::StreamExt;
use shoal_api::resources::NodeResources;
use shoal_api::timestamp::now_ms;
use shoal_cluster::knowledge::Step;
use shoal_cluster::membership::member::Role;
use shoal_cluster::{NodeId, Views};
use shoal_dashboard::history::{History, Load, Sample, Subject, Traffic};
use shoal_engine::clock::CheckedClock;
use shoal_engine::monitoring::queries::{Queries, Query};
use shoal_engine::monitoring::resources::NodeUsage;
use shoal_engine::monitoring::traffic::{self, ClusterTraffic, Counts, Meter};

use super::backend::NodeBackend;
use super::snapshot;

/// Nodes sample their tasks at the same interval.
const INTERVAL: Duration = Duration::from_secs(30);
const INTERVAL_MAX: Duration = Duration::from_mins(8);
/// Each group of this many managers adds one interval, which bounds the rate of queries that a node receives.
const MANAGERS_PER_INTERVAL: usize = 4;
/// The wait before the first reading, and while the node is not a manager.
const START_DELAY: Duration = Duration::from_secs(5);

type Samples = BTreeMap<Subject, Sample>;

/// The counters of the previous reading. A node that missed that reading has none.
#[derive(Default)]
struct Counters {
    read_at: Option<Instant>,
    hosts: BTreeMap<NodeId, NodeResources>,
    meters: BTreeMap<NodeId, Meter>,
}

/// Never returns.
pub(super) async fn run(backend: NodeBackend, history: History) {
    let mut counters = Counters::default();
    let mut pause = START_DELAY;
    let mut has_failed = false;
    let mut clock = CheckedClock::default();

    loop {
        tokio::time::sleep(pause).await;
        let queries = backend.manager().ok().and_then(|node| Some(node.monitoring.member.as_ref()?.queries.clone()));
        let Some(queries) = queries else {
            counters = Counters::default();
            pause = START_DELAY;
            continue;
        };

        let views = queries.views.borrow().clone();
        // A sample with a wrong time would overwrite other samples, and expire the charts of removed subjects.
        if clock.read(views.knowledge, Step::Timed).is_none() {
            pause = START_DELAY;
            continue;
        }

        let managers =
            views.listed().filter(|member| member.state.is_up() && member.meta.role == Role::Manager).count();
        pause = (INTERVAL * managers.div_ceil(MANAGERS_PER_INTERVAL) as u32).clamp(INTERVAL, INTERVAL_MAX);

        let recorded = record(&queries, &views, &mut counters, history.clone()).await;
        if !has_failed && let Err(error) = &recorded {
            tracing::warn!(%error, "cannot store the history of the dashboard's charts; retrying");
        }
        has_failed = recorded.is_err();
    }
}

async fn record(queries: &Queries, views: &Views, counters: &mut Counters, history: History) -> std::io::Result<()> {
    let end_ms = now_ms();
    let elapsed = counters.read_at.replace(Instant::now()).map_or_default(|before| before.elapsed());
    let (usage, traffic) = tokio::join!(read_usage(queries, views), traffic::collect(queries, None));

    let mut samples = service_samples(views, &usage);
    samples.extend(counters.host_samples(usage));
    counters.add_traffic(&mut samples, views, &traffic, elapsed);

    // The span of the first reading is empty, so it only sets the counters.
    let span_ms = end_ms.saturating_sub(elapsed.as_millis() as u64)..end_ms;
    let deployments = views.services.iter().flat_map(|service| snapshot::deployments(views, service)).collect();
    tokio::task::spawn_blocking(move || history.record(&span_ms, &samples).and(history.record_deployments(deployments)))
        .await?
}

async fn read_usage(queries: &Queries, views: &Views) -> BTreeMap<NodeId, NodeUsage> {
    let asked = views.listed().map(|member| (member.id, Query::Usage)).collect();
    let responses: Vec<_> = queries.ask_each::<NodeUsage>(asked).collect().await;
    responses.into_iter().filter_map(|(node, response)| Some((node, response.ok()?))).collect()
}

/// Only the nodes that have a task of a service contribute to its usage.
fn service_samples(views: &Views, usage: &BTreeMap<NodeId, NodeUsage>) -> Samples {
    let mut samples = Samples::new();
    for service in views.services.iter() {
        let id = service.id.to_string();
        let tasks = views.tasks_of(&service.id);
        for (node, reading) in usage {
            if let Some(used) = reading.services.get(&id)
                && tasks.iter().any(|task| task.node == *node)
            {
                let sample = samples.entry(Subject::Service(service.spec.name.to_string())).or_default();
                let load = sample.load.get_or_insert_default();
                load.cpu += used.millicpus as f64 / 1e3;
                load.memory_bytes += used.memory_bytes as f64;
            }
        }
    }
    samples
}

impl Counters {
    fn host_samples(&mut self, usage: BTreeMap<NodeId, NodeUsage>) -> Samples {
        let hosts = usage.into_iter().map(|(node, reading)| (node, reading.host)).collect();
        let previous = std::mem::replace(&mut self.hosts, hosts);

        let mut samples = Samples::new();
        let mut cluster = Load::default();
        let mut cluster_ns = 0.0;
        for (node, now) in &self.hosts {
            // The counters start again after a reboot.
            let Some(before) = previous.get(node).filter(|old| old.cpu_total_ns < now.cpu_total_ns) else { continue };
            let total_ns = (now.cpu_total_ns - before.cpu_total_ns) as f64;
            let busy_ns = total_ns.min(now.cpu_busy_ns.saturating_sub(before.cpu_busy_ns) as f64);
            let load = Load {
                cpu: busy_ns / total_ns,
                memory_bytes: now.memory_used_bytes as f64,
                disk_bytes: now.disk_used_bytes as f64,
            };
            samples.entry(Subject::Node(*node)).or_default().load = Some(load);

            cluster_ns += total_ns;
            cluster.cpu += busy_ns;
            cluster.memory_bytes += load.memory_bytes;
            cluster.disk_bytes += load.disk_bytes;
        }

        if cluster_ns > 0.0 {
            samples.entry(Subject::Cluster).or_default().load = Some(Load { cpu: cluster.cpu / cluster_ns, ..cluster });
        }
        samples
    }

    fn add_traffic(&mut self, samples: &mut Samples, views: &Views, traffic: &ClusterTraffic, elapsed: Duration) {
        self.meters.retain(|node, _| traffic.nodes.contains_key(node));
        let is_measured = !self.meters.is_empty();

        let mut by_route: BTreeMap<String, Counts> = BTreeMap::new();
        for (node, reading) in &traffic.nodes {
            for (key, counts) in self.meters.entry(*node).or_default().advance(reading) {
                *by_route.entry(format!("{}{}", key.host, key.path)).or_default() += counts;
            }
        }
        if !is_measured {
            return;
        }

        // The subjects come from the views, so a node cannot invent any.
        for service in views.services.iter() {
            for route in snapshot::routes(views, service) {
                let counts = by_route.remove(&route).unwrap_or_default();
                for subject in
                    [Subject::Cluster, Subject::Service(service.spec.name.to_string()), Subject::Route(route)]
                {
                    add_rates(samples.entry(subject).or_default().traffic.get_or_insert_default(), &counts, elapsed);
                }
            }
        }
    }
}

fn add_rates(traffic: &mut Traffic, counts: &Counts, elapsed: Duration) {
    let seconds = elapsed.as_secs_f64();
    traffic.requests += counts.requests as f64 / seconds;
    traffic.errors += counts.errors.min(counts.requests) as f64 / seconds;
    for (rate, count) in traffic.latencies.iter_mut().zip(counts.latency_buckets) {
        *rate += count as f64 / seconds;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the busy and the total CPU time of each node, and returns the CPU usage of the cluster and of the nodes.
    fn advance(counters: &mut Counters, times: [(u64, u64); 2]) -> Vec<f64> {
        let mut usage = BTreeMap::new();
        for (number, (cpu_busy_ns, cpu_total_ns)) in (0..).zip(times) {
            let host = NodeResources { cpu_busy_ns, cpu_total_ns, ..NodeResources::default() };
            usage.insert(NodeId(std::array::from_fn(|_| number)), NodeUsage { host, ..NodeUsage::default() });
        }
        counters.host_samples(usage).values().map(|sample| sample.load.unwrap().cpu).collect()
    }

    #[test]
    fn nodes_count_by_size_and_not_across_a_reboot() {
        let mut counters = Counters::default();
        assert!(advance(&mut counters, [(0, 100), (0, 100)]).is_empty());
        assert_eq!(advance(&mut counters, [(100, 200), (0, 400)]), [0.25, 1.0, 0.0]);
        assert_eq!(advance(&mut counters, [(150, 300), (9, 10)]), [0.5, 0.5]);
    }

    #[test]
    fn stored_buckets_are_those_of_the_proxy() {
        assert_eq!(shoal_dashboard::history::LATENCY_BOUNDS_MS, traffic::LATENCY_BOUNDS_MS);
    }
}
