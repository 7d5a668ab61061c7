//! `shoal stats` shows the resource usage of tasks and containers, which it requests from the nodes that run them.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures::StreamExt;
use serde_json::Value;
use shoal_api::units::size;
use shoal_cluster::reports::usage::Usage;

use super::format::FormatArgs;
use super::output::Output;
use crate::client::{Client, ClientError, encoded};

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
    let info: Value = client.get_json("/info").await?;
    let mut rows = Vec::new();
    let mut reported: BTreeMap<String, Usage> = BTreeMap::new();
    if info["Swarm"]["LocalNodeState"] != "inactive" || args.service.is_some() {
        rows = tasks(args, client).await?;
        reported = client.get_json("/shoal/usage").await?;
    }
    if args.service.is_none() {
        rows.extend(containers(info["Name"].as_str().unwrap_or_default(), client).await?);
    }

    output.progress(&format!("measuring {} containers for a second…", rows.len()));
    let first = samples(&rows, client).await;
    tokio::time::sleep(INTERVAL).await;
    let second = samples(&rows, client).await;

    let mut shown = Vec::new();
    for (row, samples) in rows.into_iter().zip(first.into_iter().zip(second)) {
        let cells = match samples {
            (Ok(first), Ok(second)) => cells(&first, &second),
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
async fn samples(rows: &[Row], client: &Client) -> Vec<Result<Value, ClientError>> {
    let requests = rows.iter().map(|row| async move {
        client.get_json::<Value>(&format!("/containers/{}/stats?stream=0&one-shot=1", encoded(&row.id))).await
    });
    futures::stream::iter(requests).buffered(CONCURRENT_REQUESTS_MAX).collect().await
}

/// Lists the running containers of this node that are not tasks.
async fn containers(node: &str, client: &Client) -> anyhow::Result<Vec<Row>> {
    let containers: Vec<Value> = client.get_json("/containers/json").await?;
    let standalone = containers.iter().filter(|container| container["Labels"]["com.docker.swarm.task.id"].is_null());

    let row = |container: &Value| Row {
        id: container["Id"].as_str().unwrap_or_default().to_owned(),
        name: container["Names"][0].as_str().unwrap_or_default().trim_start_matches('/').to_owned(),
        node: node.to_owned(),
    };
    let mut rows: Vec<Row> = standalone.map(row).collect();
    rows.sort_by(|one, two| one.name.cmp(&two.name));
    Ok(rows)
}

async fn tasks(args: &StatsArgs, client: &Client) -> anyhow::Result<Vec<Row>> {
    let mut filters = BTreeMap::from([("desired-state", vec!["running".to_owned()])]);
    if let Some(service) = &args.service {
        filters.insert("service", vec![service.clone()]);
    } else if !args.all {
        filters.insert("node", vec!["self".to_owned()]);
    }
    let filters = encoded(&serde_json::to_string(&filters)?);
    let tasks: Vec<Value> = client.get_json(&format!("/tasks?filters={filters}")).await?;

    let named = async |path: &str, pointer: &'static str| -> anyhow::Result<BTreeMap<String, String>> {
        let all: Vec<Value> = client.get_json(path).await?;
        let text = |value: Option<&Value>| value.and_then(Value::as_str).unwrap_or_default().to_owned();
        Ok(all.iter().map(|item| (text(item.get("ID")), text(item.pointer(pointer)))).collect())
    };
    let services = named("/services", "/Spec/Name").await?;
    let nodes = named("/nodes", "/Description/Hostname").await?;

    let running = tasks.iter().filter(|task| task["Status"]["State"] == "running");
    let mut rows: Vec<Row> = running
        .map(|task| {
            let name_in = |names: &BTreeMap<String, String>, key: &str| {
                let id = task[key].as_str().unwrap_or_default();
                names.get(id).cloned().unwrap_or_else(|| id.to_owned())
            };
            let node = name_in(&nodes, "NodeID");
            let slot = task["Slot"].as_u64().map_or_else(|| node.clone(), |slot| slot.to_string());
            let name = format!("{}.{slot}", name_in(&services, "ServiceID"));
            Row { id: task["ID"].as_str().unwrap_or_default().to_owned(), name, node }
        })
        .collect();
    rows.sort_by(|one, two| (&one.name, &one.node).cmp(&(&two.name, &two.node)));
    Ok(rows)
}

/// Formats the usage that a task's node last gossiped. A `~` marks the values as approximate.
fn last_reported(usage: &Usage) -> [String; 5] {
    let cpu = format!("~{}.{}%", usage.millicpus / 10, usage.millicpus % 10);
    [cpu, format!("~{}", size(u64::from(usage.memory_mib) << 20)), String::new(), String::new(), String::new()]
}

/// Returns the CPU, memory, network, block I/O and PID cells, computed and formatted as in the Docker CLI.
fn cells(before: &Value, sample: &Value) -> [String; 5] {
    let number = |pointer: &str| sample.pointer(pointer).and_then(Value::as_u64).unwrap_or_default();
    let increase = |name: &str| {
        let pointer = format!("/cpu_stats/{name}");
        number(&pointer).saturating_sub(before.pointer(&pointer).and_then(Value::as_u64).unwrap_or_default())
    };
    let machine = increase("system_cpu_usage").max(1);
    let hundredths =
        u128::from(increase("cpu_usage/total_usage")) * u128::from(number("/cpu_stats/online_cpus")) * 10_000
            / u128::from(machine);

    let used = number("/memory_stats/usage").saturating_sub(number("/memory_stats/stats/inactive_file"));
    let traffic = |counter: &str| -> u64 {
        let networks = sample["networks"].as_object().into_iter().flatten();
        networks.filter_map(|(_, network)| network[counter].as_u64()).sum()
    };
    let blocks = |op: &str| -> u64 {
        let all = sample["blkio_stats"]["io_service_bytes_recursive"].as_array().into_iter().flatten();
        all.filter(|block| block["op"] == op).filter_map(|block| block["value"].as_u64()).sum()
    };

    [
        format!("{}.{:02}%", hundredths / 100, hundredths % 100),
        format!("{} / {}", size(used), size(number("/memory_stats/limit"))),
        format!("{} / {}", size(traffic("rx_bytes")), size(traffic("tx_bytes"))),
        format!("{} / {}", size(blocks("read")), size(blocks("write"))),
        number("/pids_stats/current").to_string(),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn gossiped_usage_is_marked_approximate() {
        let cells = last_reported(&Usage { millicpus: 1_255, memory_mib: 100 });
        assert_eq!(cells[..2], ["~125.5%", "~105MB"]);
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
        assert_eq!(cells(&before, &sample), ["50.00%", "4MB / 64MB", "1kB / 2kB", "4kB / 7kB", "3"]);
        assert_eq!(cells(&json!({}), &json!({}))[0], "0.00%");
    }
}
