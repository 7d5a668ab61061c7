//! Observes the failures that only this node can see, and reports them to the cluster.
//!
//! Every change of a description is sent to all nodes, so only a failing route or task may have changing numbers.

mod connections;
mod containers;
mod pressure;
mod processes;
mod recurrence;
mod routes;
mod tasks;

use std::sync::Arc;
use std::time::Duration;

use shoal_api::timestamp::now_ms;
use shoal_cluster::reports::symptoms::{Symptom, Symptoms};
use shoal_containers::Runtime;
use shoal_engine::container::oom;
use shoal_engine::executor::health::HealthStates;
use shoal_engine::executor::symptoms::TaskSymptoms;
use shoal_engine::standalone::Standalone;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::monitoring::MonitoringAccess;
use connections::ConnectionFailures;
use containers::ContainerFailures;
use processes::ProcessLimits;
use tasks::TaskFailures;

/// The time between two reports.
const INTERVAL: Duration = Duration::from_secs(2);

/// The sources of the symptoms of this node's tasks and standalone containers.
pub struct LocalContainers {
    pub runtime: Runtime,
    pub health: Arc<HealthStates>,
    pub executor: TaskSymptoms,
    pub standalone: Arc<Standalone>,
}

/// Keeps `reported` up to date for as long as the daemon runs.
pub async fn observe(node: MonitoringAccess, local: LocalContainers, reported: watch::Sender<Symptoms>) {
    let (judged, of_routes) = watch::channel(Symptoms::new());
    tokio::join!(routes::judge(&node, judged), report(&node, local, of_routes, reported));
}

async fn report(
    node: &MonitoringAccess,
    local: LocalContainers,
    of_routes: watch::Receiver<Symptoms>,
    reported: watch::Sender<Symptoms>,
) {
    let LocalContainers { runtime, health, executor, standalone } = local;
    let own = node.cluster.about.id;
    let (_, mut events) = standalone.events.subscribe(None);
    let mut of_executor = executor.subscribe();
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut tasks = TaskFailures::new(own);
    let mut processes = ProcessLimits::default();
    let mut containers = ContainerFailures::default();
    let mut failing_tasks = Vec::new();
    let mut connections = ConnectionFailures::new(own);

    loop {
        tokio::select! {
            Ok(event) = events.recv() => {
                match event.action.as_str() {
                    "oom" => {
                        let was_node_full = oom::was_node_full(&runtime, &event.id).await;
                        tasks.count_oom_kill(&node.cluster.views(), &event.id, was_node_full, now_ms());
                    }
                    // With a short history, the task may be forgotten before the next tick.
                    "die" => {
                        tasks.count_crashes(&node.cluster.views());
                        containers.record_exit(&event.id, &event.attributes);
                    }
                    _ => {}
                }
                continue;
            }
            // A task on loopback must be known before its monitor period ends, which can be before the next tick.
            Ok(()) = of_executor.changed() => {
                reported.send_modify(|symptoms| symptoms.extend(executor.current()));
                continue;
            }
            _ = ticks.tick() => {}
        }

        let views = node.cluster.views();
        // The last verdicts of the proxy remain while it does not respond.
        if views.https.is_empty() {
            failing_tasks.clear();
        } else if let Some(status) = node.https.metrics().await {
            failing_tasks = status.failing_tasks;
        }
        tasks.count_crashes(&views);
        processes.sample(&views, own, &runtime, now_ms()).await;

        let mut symptoms = of_daemon(node);
        symptoms.extend(tasks.symptoms(&views, now_ms()));
        symptoms.extend(tasks::of_containers(&views, own, &runtime, &health));
        symptoms.extend(processes.symptoms(now_ms()));
        symptoms.extend(executor.current());
        symptoms.extend(routes::of_tasks(&failing_tasks));
        symptoms.extend(of_routes.borrow().clone());
        symptoms.extend(connections.symptoms(&views, &runtime).await);
        symptoms.extend(containers.symptoms(&standalone.list(), now_ms()));
        if *reported.borrow() != symptoms {
            reported.send_replace(symptoms);
        }
    }
}

fn of_daemon(node: &MonitoringAccess) -> Symptoms {
    let mut symptoms = Symptoms::new();

    let closed = [node.ports.warnings(), node.https.warnings()].concat();
    if !closed.is_empty() {
        symptoms.insert(Symptom::PortsClosed, closed.join("; "));
    }
    symptoms.extend(pressure::symptom().map(|symptom| (symptom, String::new())));
    if node.monitoring.audit.failures() > 0 {
        symptoms.insert(Symptom::AuditLogIncomplete, String::new());
    }
    for (id, address) in node.copies.known() {
        symptoms.insert(Symptom::Duplicate(id), address.to_string());
    }
    for id in (node.cluster.about.throttled)() {
        symptoms.insert(Symptom::Throttled(id), String::new());
    }
    symptoms
}
