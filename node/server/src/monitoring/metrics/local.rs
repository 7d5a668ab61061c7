//! The metrics that describe only this node.

use std::collections::BTreeMap;

use shoal_cluster::membership::member::Role;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{TaskId, Views};
use shoal_containers::Stats;
use shoal_engine::monitoring::task_counts::Counts;
use shoal_engine::monitoring::{MemberSources, containers, resources};
use shoal_engine::standalone::Standalone;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::monitoring::MonitoringAccess;
use shoal_sys::host;

use super::families::{Families, Value};
use crate::swarm::nodes::role_word;

/// A metric with one series for each item: its name, its help text, and a function that reads its value.
type PerItem<T> = (&'static str, &'static str, fn(&T) -> Value);

/// Adds the metrics that a node has even if it is locked or not in a cluster.
pub(super) fn daemon(families: &mut Families, node: &MonitoringAccess) {
    let about = &node.cluster.about;
    // Only managers are locked.
    let role = if node.cluster.is_locked() { Role::Manager } else { node.cluster.role() };
    let info = [("node", about.name.as_str()), ("role", role_word(role)), ("version", env!("CARGO_PKG_VERSION"))];
    families.gauge("daemon_info", "The name, role and version of this node.").with(info, true);
    families
        .gauge("daemon_member", "Whether this node is a running cluster member.")
        .set(!node.cluster.is_waiting() && !node.cluster.is_removed());
    families.gauge("daemon_locked", "Whether this node waits for its unlock key.").set(node.cluster.is_locked());
    families.gauge("daemon_start_time_seconds", "Start time of the daemon.").set(Value::from_ms(about.started_ms));
    families.gauge("daemon_resident_bytes", "Resident memory of the daemon.").set(host::resident_bytes().unwrap_or(0));
    families
        .counter("audit_write_failures", "Lines that could not be written to the audit log.")
        .set(node.monitoring.audit.failures());

    let host = resources::of_host(&about.data_dir);
    families
        .counter("host_cpu_busy_seconds", "Time that the host's CPUs have worked.")
        .set(Value::from_nanos(host.cpu_busy_ns));
    families
        .counter("host_cpu_seconds", "Time of the host's CPUs, including idle time.")
        .set(Value::from_nanos(host.cpu_total_ns));
    families
        .gauge("host_memory_used_bytes", "Memory that is not available for new processes.")
        .set(host.memory_used_bytes);
    families.gauge("host_memory_bytes", "Memory of the host.").set(host.memory_total_bytes);
    families.gauge("disk_used_bytes", "Used space of the data directory's file system.").set(host.disk_used_bytes);
    families.gauge("disk_free_bytes", "Free space of the data directory's file system.").set(host.disk_free_bytes);
}

pub(super) fn network(families: &mut Families, cluster: &ClusterAccess, sources: &MemberSources) {
    let traffic = (cluster.about.traffic)();
    families
        .counter("gossip_bytes", "Traffic on the connections to other nodes: gossip, logs, images and volumes.")
        .with([("direction", "sent")], traffic.sent_bytes)
        .with([("direction", "received")], traffic.received_bytes);
    families
        .gauge("gossip_throttled_peers", "Nodes that this node rate limits.")
        .set((cluster.about.throttled)().len());

    let dns = sources.dns.stats();
    families
        .counter("dns_queries", "DNS queries by outcome.")
        .with([("outcome", "local")], dns.local)
        .with([("outcome", "forwarded")], dns.forwarded)
        .with([("outcome", "failed")], dns.failed)
        .with([("outcome", "rejected")], dns.rejected);

    let Some(overlay) = sources.overlay.upgrade() else { return };
    let relay = overlay.relay_load();
    families
        .counter("relay_bytes", "Traffic that this node has relayed between other nodes, or dropped at its limit.")
        .with([("outcome", "forwarded")], relay.forwarded_bytes)
        .with([("outcome", "dropped")], relay.dropped_bytes);

    let tunnel = overlay.stats();
    families
        .counter("tunnel_bytes", "Task traffic to and from other nodes.")
        .with([("direction", "sent")], tunnel.bytes_out)
        .with([("direction", "received")], tunnel.bytes_in);
    families
        .counter("tunnel_packets", "Packets of task traffic to and from other nodes.")
        .with([("direction", "sent")], tunnel.packets_out)
        .with([("direction", "received")], tunnel.packets_in);
    families
        .gauge("tunnel_peers", "Other nodes by the state of their tunnel.")
        .with([("state", "connected")], tunnel.connected.len())
        .with([("state", "idle")], tunnel.idle.len())
        .with([("state", "disconnected")], tunnel.unconnected.len());

    let dropped = families.counter("tunnel_dropped_packets", "Packets that the tunnel has dropped, by reason.");
    for (reason, count) in tunnel.drops {
        dropped.with([("reason", reason.word())], count);
    }
}

pub(super) async fn tasks(families: &mut Families, cluster: &ClusterAccess, views: &Views, sources: &MemberSources) {
    let counters: [PerItem<Counts>; 3] = [
        ("task_starts", "Tasks that this node has started.", |counts| counts.starts.into()),
        ("task_restarts", "Tasks that replaced a task which had failed or exited.", |counts| counts.restarts.into()),
        ("task_failures", "Tasks that have failed on this node.", |counts| counts.failures.into()),
    ];
    // A counter must exist before it first increases. Otherwise `increase()` misses that step.
    for (name, help, read) in counters {
        let family = families.counter(name, help);
        for service in views.services.iter() {
            family.with([("service", service.spec.name.as_str())], read(&sources.task_counts.of(&service.id)));
        }
    }

    let labels = container_labels(cluster, views);
    let mut stats = resources::of_containers(&sources.runtime, labels.keys().copied().collect()).await;
    stats.sort_by_key(|(task, _)| &labels[task]);

    let mut series = Vec::new();
    for (task, stats) in &stats {
        let (service, slot) = &labels[task];
        series.push(([("service", service.as_str()), ("slot", slot.as_str())], stats));
    }
    usage(families, "container", &series);
}

/// Adds the standalone containers, which a node also runs while it is not in a cluster.
pub(super) async fn standalone(families: &mut Families, standalone: &Standalone) {
    let listed = containers::list(standalone);
    let states = families.gauge("standalone_container_state", "The state of a standalone container.");
    for container in &listed {
        let health = container.health.as_deref().unwrap_or("none");
        states.with([("container", &container.name), ("state", &container.status), ("health", health)], true);
    }

    let restarts = families.counter("standalone_container_restarts", "Automatic restarts of a standalone container.");
    for container in &listed {
        restarts.with([("container", &container.name)], u64::from(container.restarts));
    }

    let stats = containers::stats(standalone).await;
    let mut series = Vec::new();
    for container in &listed {
        if let Some(stats) = stats.get(&container.id) {
            series.push(([("container", container.name.as_str())], stats));
        }
    }
    usage(families, "standalone_container", &series);
}

/// Returns the service and the slot of each running task on this node. No two tasks have the same labels.
fn container_labels(cluster: &ClusterAccess, views: &Views) -> BTreeMap<TaskId, (String, String)> {
    let mut labels = BTreeMap::new();
    for service in views.services.iter() {
        let local = views.tasks_of(&service.id).iter().filter(|task| task.node == cluster.about.id);
        let mut running: Vec<_> =
            local.map(|task| &task.report).filter(|task| task.state == TaskState::Running).collect();
        // During a start-first update, a slot has two tasks. The views list the newer task first.
        running.dedup_by_key(|task| task.slot);

        for (index, task) in running.into_iter().enumerate() {
            // A job can have 100,000 slots, so its running tasks are numbered instead.
            let is_numbered = service.spec.mode.is_job() || service.spec.mode.is_global();
            let slot = if is_numbered { (index + 1).to_string() } else { task.slot.to_string() };
            labels.insert(task.id, (service.spec.name.to_string(), slot));
        }
    }
    labels
}

fn usage<const N: usize>(families: &mut Families, prefix: &str, series: &[([(&'static str, &str); N], &Stats)]) {
    let counters: [PerItem<Stats>; 4] = [
        ("cpu_seconds", "CPU time of a container.", |stats| Value::from_nanos(stats.cpu_ns)),
        ("oom_kills", "Processes that were killed for lack of memory.", |stats| stats.oom_kills.into()),
        ("received_bytes", "Network traffic to a container.", |stats| {
            stats.networks.iter().map(|network| network.received[0]).sum::<u64>().into()
        }),
        ("sent_bytes", "Network traffic from a container.", |stats| {
            stats.networks.iter().map(|network| network.sent[0]).sum::<u64>().into()
        }),
    ];
    let gauges: [PerItem<Stats>; 2] = [
        ("memory_bytes", "Memory of a container, without inactive page cache.", |stats| {
            resources::memory(stats).into()
        }),
        ("memory_limit_bytes", "Memory limit of a container, or 0 if it has none.", |stats| {
            stats.memory_limit_bytes.unwrap_or(0).into()
        }),
    ];

    let metrics = counters.into_iter().map(|metric| (true, metric)).chain(gauges.map(|metric| (false, metric)));
    for (is_counter, (name, help, read)) in metrics {
        let name = format!("{prefix}_{name}");
        let family = if is_counter { families.counter(&name, help) } else { families.gauge(&name, help) };
        for (labels, stats) in series {
            family.with(*labels, read(stats));
        }
    }
}
