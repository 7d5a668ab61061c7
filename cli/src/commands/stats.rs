//! `shoal stats` shows the resource usage of tasks and containers, which it requests from the nodes that run them.

use std::collections::{BTreeMap, HashMap};
use std::process::ExitCode;
use std::time::Duration;

use bollard::models::{ContainerBlkioStatEntry, ContainerCpuStats, ContainerStatsResponse, TaskState};
use clap::Args;
use futures::StreamExt;
use shoal_api::units::{memory_size, size};
use shoal_client::options::Filters;
use shoal_client::{Client, ClientError};
use shoal_cluster::reports::usage::Usage;

use super::format::FormatArgs;
use super::output::Output;
use super::service::all_services;

/// Maximum number of concurrent requests.
const CONCURRENT_REQUESTS_MAX: usize = 32;
/// Time between the two samples from which CPU usage is computed.
const INTERVAL: Duration = Duration::from_secs(1);
/// The HTTP statuses for a task whose node did not respond, and for another node's task on a worker.
const UNREACHABLE_STATUSES: [u16; 2] = [500, 503];

#[derive(Debug, Args)]
pub struct StatsArgs {
    /// Show the tasks on all nodes instead of only this node.
    #[arg(short, long)]
    all: bool,
    /// Show only the tasks of this service, on all nodes.
    #[arg(long, value_name = "SERVICE")]
    service: Option<String>,
    /// Ignored, for compatibility with Docker. Only one sample is ever printed.
    #[arg(long)]
    no_stream: bool,
    #[command(flatten)]
    format: FormatArgs,
}

struct Row {
    id: String,
    name: String,
    node: String,
}

pub(super) async fn run(args: &StatsArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let info = client.info().await?;
    let mut rows = Vec::new();
    let mut reported: BTreeMap<String, Usage> = BTreeMap::new();
    if !info.is_waiting() || args.service.is_some() {
        rows = tasks(args, client).await?;
        reported = client.reported_usage().await?;
    }
    if args.service.is_none() {
        rows.extend(containers(&info.name, client).await?);
    }

    output.progress(&format!("measuring {} containers for a second…", rows.len()));
    let first = samples(&rows, client).await;
    tokio::time::sleep(INTERVAL).await;
    let second = samples(&rows, client).await;

    let mut shown = Vec::new();
    for (row, samples) in rows.into_iter().zip(first.into_iter().zip(second)) {
        let cells = match samples {
            (Ok(first), Ok(second)) => cells(first, second),
            (Err(error), _) | (_, Err(error)) => match reported.get(&row.id) {
                Some(usage) if UNREACHABLE_STATUSES.iter().any(|status| error.is_status(*status)) => {
                    last_reported(usage)
                }
                _ => [error.to_string(), String::new(), String::new(), String::new(), String::new()],
            },
        };
        let [cpu, memory, net, block, pids] = cells;
        shown.push([row.name, row.node, cpu, memory, net, block, pids]);
    }

    let columns = [
        ("NAME", "Name"),
        ("NODE", "Node"),
        ("CPU %", "CPUPerc"),
        ("MEM USAGE / LIMIT", "MemUsage"),
        ("NET I/O", "NetIO"),
        ("BLOCK I/O", "BlockIO"),
        ("PIDS", "PIDs"),
    ];
    args.format.table(columns, &shown, output)?;
    Ok(ExitCode::SUCCESS)
}

/// Fetches the current counters of each task.
async fn samples(rows: &[Row], client: &Client) -> Vec<Result<ContainerStatsResponse, ClientError>> {
    let requests = rows.iter().map(|row| client.container_stats(&row.id));
    futures::stream::iter(requests).buffered(CONCURRENT_REQUESTS_MAX).collect().await
}

/// Lists the running containers of this node that are not tasks.
async fn containers(node: &str, client: &Client) -> anyhow::Result<Vec<Row>> {
    let mut rows = Vec::new();
    for container in client.containers(false, &Filters::none()).await? {
        if !container.labels.contains_key("com.docker.swarm.task.id") {
            let name = container.names.first().map_or("", |name| name.trim_start_matches('/'));
            rows.push(Row { id: container.id, name: name.to_owned(), node: node.to_owned() });
        }
    }
    rows.sort_by(|one, two| one.name.cmp(&two.name));
    Ok(rows)
}

async fn tasks(args: &StatsArgs, client: &Client) -> anyhow::Result<Vec<Row>> {
    let mut filters = Filters::by("desired-state", "running");
    if let Some(service) = &args.service {
        filters = filters.and("service", service);
    } else if !args.all {
        filters = filters.and("node", "self");
    }

    let tasks = client.tasks(&filters).await?;
    let services = all_services(client).await?;
    let nodes = client.nodes(&Filters::none()).await?;
    let nodes = nodes.into_iter().filter_map(|node| Some((node.id?, node.description?.hostname?))).collect();

    let mut rows = Vec::new();
    for task in tasks {
        if task.status.and_then(|status| status.state) == Some(TaskState::RUNNING) {
            let node = name_or_id(&nodes, task.node_id);
            let slot = task.slot.map_or_else(|| node.clone(), |slot| slot.to_string());
            let name = format!("{}.{slot}", name_or_id(&services, task.service_id));
            rows.push(Row { id: task.id.unwrap_or_default(), name, node });
        }
    }
    rows.sort_by(|one, two| (&one.name, &one.node).cmp(&(&two.name, &two.node)));
    Ok(rows)
}

fn name_or_id(names: &HashMap<String, String>, id: Option<String>) -> String {
    let id = id.unwrap_or_default();
    names.get(&id).cloned().unwrap_or(id)
}

/// Formats the usage that a task's node last gossiped. A `~` marks the values as approximate.
fn last_reported(usage: &Usage) -> [String; 5] {
    let cpu = format!("~{}.{}%", usage.millicpus / 10, usage.millicpus % 10);
    [cpu, format!("~{}", memory_size(u64::from(usage.memory_mib) << 20)), String::new(), String::new(), String::new()]
}

/// Returns the CPU, memory, network, block I/O and PID cells, computed and formatted as in the Docker CLI.
fn cells(before: ContainerStatsResponse, sample: ContainerStatsResponse) -> [String; 5] {
    let memory = sample.memory_stats.unwrap_or_default();
    let cache = memory.stats.and_then(|stats| stats.get("inactive_file").copied()).unwrap_or_default();
    let used = memory.usage.unwrap_or_default().saturating_sub(cache);

    let networks = sample.networks.unwrap_or_default();
    let received = networks.values().filter_map(|network| network.rx_bytes).sum();
    let sent = networks.values().filter_map(|network| network.tx_bytes).sum();
    let blocks = sample.blkio_stats.and_then(|stats| stats.io_service_bytes_recursive).unwrap_or_default();

    [
        cpu_percent(&before.cpu_stats.unwrap_or_default(), &sample.cpu_stats.unwrap_or_default()),
        format!("{} / {}", memory_size(used), memory_size(memory.limit.unwrap_or_default())),
        format!("{} / {}", size(received), size(sent)),
        format!("{} / {}", size(block_bytes(&blocks, "read")), size(block_bytes(&blocks, "write"))),
        sample.pids_stats.and_then(|pids| pids.current).unwrap_or_default().to_string(),
    ]
}

fn cpu_percent(before: &ContainerCpuStats, now: &ContainerCpuStats) -> String {
    let used = cpu_time(now).saturating_sub(cpu_time(before));
    let machine = now.system_cpu_usage.unwrap_or_default().saturating_sub(before.system_cpu_usage.unwrap_or_default());
    let cpus = now.online_cpus.unwrap_or_default();
    let hundredths = u128::from(used) * u128::from(cpus) * 10_000 / u128::from(machine.max(1));
    format!("{}.{:02}%", hundredths / 100, hundredths % 100)
}

fn cpu_time(stats: &ContainerCpuStats) -> u64 {
    stats.cpu_usage.as_ref().and_then(|usage| usage.total_usage).unwrap_or_default()
}

fn block_bytes(blocks: &[ContainerBlkioStatEntry], operation: &str) -> u64 {
    blocks.iter().filter(|block| block.op.as_deref() == Some(operation)).filter_map(|block| block.value).sum()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn gossiped_usage_is_marked_approximate() {
        let cells = last_reported(&Usage { millicpus: 1_255, memory_mib: 100 });
        assert_eq!(cells[..2], ["~125.5%", "~100MiB"]);
    }

    #[test]
    fn cpu_percent_is_relative_to_one_cpu() {
        let sample = json!({
            "cpu_stats": { "cpu_usage": { "total_usage": 600 }, "system_cpu_usage": 4_000, "online_cpus": 2 },
            "memory_stats": { "usage": 5_000_000, "stats": { "inactive_file": 1_000_000 }, "limit": 64_000_000 },
            "networks": { "eth0": { "rx_bytes": 1_000, "tx_bytes": 2_000 } },
            "blkio_stats": { "io_service_bytes_recursive": [
                { "major": 8, "minor": 0, "op": "read", "value": 3_000 },
                { "major": 8, "minor": 16, "op": "read", "value": 1_000 },
                { "major": 8, "minor": 0, "op": "write", "value": 7_000 },
            ] },
            "pids_stats": { "current": 3 },
        });
        let before = json!({ "cpu_stats": { "cpu_usage": { "total_usage": 100 }, "system_cpu_usage": 2_000 } });
        let [before, sample, empty] = [before, sample, json!({})].map(|value| serde_json::from_value(value).unwrap());
        assert_eq!(cells(before, sample), ["50.00%", "3.815MiB / 61.04MiB", "1kB / 2kB", "4kB / 7kB", "3"]);
        assert_eq!(cells(empty.clone(), empty)[0], "0.00%");
    }
}
