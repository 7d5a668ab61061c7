//! Handles `GET /containers/{id}/stats`, which reports a container's resource usage once or every second.

use std::convert::Infallible;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::{Map, Value, json};
use shoal_containers::{BlockStats, NetworkStats, Stats};
use shoal_engine::standalone::Container;
use shoal_engine::tasks::{Sample, TaskRequest, TaskResponse, host_sample};
use tokio::sync::mpsc;

use super::{Target, ask, target, time, unexpected};
use crate::engine::ContainerAccess;
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};
use crate::http::trace;

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(1);

/// `GET /containers/{id}/stats?stream=BOOL&one-shot=BOOL`
pub(crate) async fn stats(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<Response, ApiError> {
    let target = target(&node, &id)?;
    let name = target.name(&node);
    let first = sample(&node, &target).await?;

    let streams = params.text("stream").is_none() || params.flag("stream");
    if !streams {
        if params.flag("one-shot") {
            return Ok(Json(show(&target, &name, &first, None)).into_response());
        }
        tokio::time::sleep(INTERVAL).await;
        let second = sample(&node, &target).await?;
        return Ok(Json(show(&target, &name, &second, Some(&first))).into_response());
    }

    let (sender, lines) = mpsc::channel(1);
    trace::spawn(follow(node, target, name, first, sender));
    let stream = futures::stream::unfold(lines, |mut lines| async move {
        let line: Bytes = lines.recv().await?;
        Some((Ok::<_, Infallible>(line), lines))
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(stream)).into_response())
}

/// Sends samples until the container exits or the client disconnects.
async fn follow(node: ContainerAccess, target: Target, name: String, first: Box<Sample>, lines: mpsc::Sender<Bytes>) {
    let line = |value: Value| Bytes::from(format!("{value}\n"));
    let mut last = first;
    if lines.send(line(show(&target, &name, &last, None))).await.is_err() {
        return;
    }

    loop {
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            () = lines.closed() => return,
        }
        let Ok(next) = sample(&node, &target).await else { return };
        if lines.send(line(show(&target, &name, &next, Some(&last)))).await.is_err() {
            return;
        }
        last = next;
    }
}

async fn sample(node: &ContainerAccess, target: &Target) -> Result<Box<Sample>, ApiError> {
    let task = match target {
        Target::Task(task) => task,
        Target::Standalone(container) => return of_standalone(node, container).await.map(Box::new),
    };

    match ask(&node.cluster, task, TaskRequest::Sample).await? {
        TaskResponse::Sample(sample) => Ok(sample),
        TaskResponse::Details(_) | TaskResponse::Processes(_) | TaskResponse::Done | TaskResponse::Ended(_) => {
            Err(unexpected())
        }
    }
}

/// As in Docker, a stopped container has empty samples until it is removed.
async fn of_standalone(node: &ContainerAccess, container: &Container) -> Result<Sample, ApiError> {
    let id = &container.id;
    node.standalone.find_exactly(id).ok_or_else(|| ApiError::not_found("container", id))?;

    match node.standalone.runtime.stats(id).await {
        Ok(stats) => Ok(Sample { stats, ..host_sample() }),
        Err(_) if node.standalone.is_exiting(container).await => Ok(Sample::default()),
        Err(error) => Err(ApiError::internal(&error)),
    }
}

fn show(target: &Target, name: &str, sample: &Sample, before: Option<&Sample>) -> Value {
    let stats = &sample.stats;
    let networks: Map<String, Value> =
        stats.networks.iter().map(|network| (network.name.clone(), show_network(network))).collect();

    json!({
            "id": target.id(),
            "name": format!("/{name}"),
            "read": time(stats.read_at_ms),
            "preread": time(before.map_or(0, |before| before.stats.read_at_ms)),
            "num_procs": 0,
            "cpu_stats": cpu(sample),
            "precpu_stats": before.map_or_else(|| cpu(&Sample::default()), cpu),
            "memory_stats": {
                "usage": stats.memory_bytes,
                "max_usage": stats.memory_peak_bytes,
                "limit": stats.memory_limit_bytes.unwrap_or(sample.memory_bytes),
                "failcnt": stats.oom_kills,
    // Clients look for either the cgroup v2 name or the cgroup v1 name.
                "stats": {
                    "inactive_file": stats.memory_inactive_file_bytes,
                    "total_inactive_file": stats.memory_inactive_file_bytes,
                },
            },
            "pids_stats": { "current": stats.pids, "limit": stats.pids_limit.unwrap_or_default() },
            "networks": networks,
            "blkio_stats": {
                "io_service_bytes_recursive": blocks(stats, 0),
                "io_serviced_recursive": blocks(stats, 1),
            },
            "storage_stats": {},
        })
}

fn cpu(sample: &Sample) -> Value {
    let stats = &sample.stats;
    json!({
        "cpu_usage": {
            "total_usage": stats.cpu_ns,
            "usage_in_usermode": stats.cpu_user_ns,
            "usage_in_kernelmode": stats.cpu_system_ns,
        },
        "system_cpu_usage": sample.machine_cpu_ns,
        "online_cpus": sample.cpus,
        "throttling_data": {
            "periods": stats.cpu_periods,
            "throttled_periods": stats.cpu_throttled_periods,
            "throttled_time": stats.cpu_throttled_ns,
        },
    })
}

/// Returns bytes (`which` = 0) or requests (`which` = 1) per block device, or `None` if there are no devices.
fn blocks(stats: &Stats, which: usize) -> Option<Vec<Value>> {
    let entry = |block: &BlockStats, op: &str, counts: [u64; 2]| {
        let (major, minor) = block.device;
        json!({ "major": major, "minor": minor, "op": op, "value": counts[which] })
    };
    let both = |block: &BlockStats| [entry(block, "read", block.read), entry(block, "write", block.written)];
    (!stats.blocks.is_empty()).then(|| stats.blocks.iter().flat_map(both).collect())
}

fn show_network(network: &NetworkStats) -> Value {
    let [rx_bytes, rx_packets, rx_errors, rx_dropped] = network.received;
    let [tx_bytes, tx_packets, tx_errors, tx_dropped] = network.sent;
    json!({
        "rx_bytes": rx_bytes, "rx_packets": rx_packets, "rx_errors": rx_errors, "rx_dropped": rx_dropped,
        "tx_bytes": tx_bytes, "tx_packets": tx_packets, "tx_errors": tx_errors, "tx_dropped": tx_dropped,
    })
}
