//! Deploys the services of a round, and makes the events happen to them.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use crate::support::{signal, until};
use crate::traffic::cases::{Event, Replicas};
use crate::traffic::flows::{FAR, FIRST, SECOND, Service};
use crate::traffic::lab::{COMMAND, CONTROL, Lab, program};
use crate::traffic::protocol::FIXED_PORT;

const TARGET_PORT: u16 = 8001;
const CHANGED_TARGET_PORT: u16 = 8002;

/// Creates the services with one task on the first node, and any second task on the second node.
///
/// Overloaded nodes get a longer stop delay, because the default delay assumes that they react within a second.
pub(crate) fn deploy(lab: &Lab, services: &[Service], event: Event, is_overloaded: bool) -> Result<()> {
    let (single, several): (Vec<Service>, Vec<Service>) =
        services.iter().partition(|service| service.replicas == Replicas::One);
    allow(lab, FIRST, services)?;
    allow(lab, SECOND, &several)?;

    let delay = if is_overloaded { "--label shoal.stop-delay=5s" } else { "" };
    for service in services {
        let name = service.name(lab.rounds);
        let identity = "--env TASK={{.Task.ID}} --env SLOT={{.Task.Slot}} --env NODE={{.Node.Hostname}}";
        let health = format!("--health-tcp {FIXED_PORT} --health-start-period 60s --health-start-interval 250ms");
        lab.shoal(&format!(
            "service create --name {name} --replicas {} --network shared {} {} {health} --cap-add NET_ADMIN \
             --constraint node.labels.{name}==yes --rebalance off --stop-grace-period 60s --update-monitor 1s \
             --rollback-monitor 1s {identity} --env SERVICE={name} --env LISTEN={} --env VERSION=1 \
             --env PORT={TARGET_PORT} {delay} {COMMAND} --server {CONTROL}",
            service.replicas.count(),
            lab.task_options()?,
            publish("--publish", lab, *service, TARGET_PORT),
            service.listen.name(),
        ))?;
    }
    settle(lab, services, Event::None)?;

    for service in services {
        let records = lab.recorder.records();
        let nodes: BTreeSet<usize> =
            records.tasks_of(&service.name(lab.rounds)).iter().map(|task| task.identity.node).collect();
        ensure!(nodes.iter().eq(&[FIRST, SECOND][..service.replicas.count()]), "{service:?} runs on nodes {nodes:?}");
    }

    if event.removes_node() || event == Event::ScaleUp {
        allow(lab, SECOND, &single)?;
        allow(lab, FAR, &several)?;
    }
    Ok(())
}

/// Lets these services run on a node.
fn allow(lab: &Lab, node: usize, services: &[Service]) -> Result<()> {
    let labels: Vec<String> = services.iter().map(|one| format!("--label-add {}=yes", one.name(lab.rounds))).collect();
    if !labels.is_empty() {
        lab.shoal(&format!("node update {} node{}", labels.join(" "), node + 1))?;
    }
    Ok(())
}

fn publish(flag: &str, lab: &Lab, service: Service, target: u16) -> String {
    let mode = if service.is_host_mode { "host" } else { "ingress" };
    let port = format!("{flag} published={},target={target},mode={mode}", service.port(lab.rounds));
    format!("{port},protocol=tcp {port},protocol=udp")
}

/// Starts the event, and waits until it is over.
pub(crate) fn perform(lab: &mut Lab, services: &[Service], event: Event) -> Result<()> {
    match event {
        Event::None => {}
        Event::Crash => {
            for (pid, task) in &lab.recorder.records().tasks {
                if task.is_running() && task.identity.node == FIRST {
                    signal(*pid, Signal::SIGKILL)?;
                }
            }
        }
        Event::DaemonRestart => {
            for node in [FIRST, FAR] {
                lab.hosts.hosts[node].restart(&program())?;
                lab.hosts.ready()?;
            }
        }
        Event::Drain => drop(lab.shoal(&format!("node update --availability drain node{}", FIRST + 1))?),
        Event::PowerLoss => {
            // The link goes first, so that the kernel cannot send resets for the processes that are killed.
            lab.hosts.set_link(FIRST, "down")?;
            lab.hosts.hosts[FIRST].die();
        }
        _ => {
            for service in services {
                let options = update_options(lab, *service, event);
                lab.shoal(&format!("service update --detach {options} {}", service.name(lab.rounds)))?;
            }
        }
    }
    settle(lab, services, event)
}

fn update_options(lab: &Lab, service: Service, event: Event) -> String {
    let update = |order: &str| format!("--env-add VERSION=2 --update-order {order}");
    let fail = |action: &str| format!("--env-add BROKEN=1 --update-failure-action {action}");
    let change_port = format!(
        "--env-add PORT={CHANGED_TARGET_PORT} --publish-rm {TARGET_PORT}/tcp --publish-rm {TARGET_PORT}/udp {}",
        publish("--publish-add", lab, service, CHANGED_TARGET_PORT)
    );

    match event {
        Event::StopFirst => update("stop-first"),
        Event::StartFirst => update("start-first"),
        Event::Rollback => format!("{} {}", update("stop-first"), fail("rollback")),
        Event::Pause => format!("{} {} {change_port}", update("start-first"), fail("pause")),
        Event::PortChange => format!("{} {change_port}", update("stop-first")),
        _ => format!("--replicas {}", Outcome::of(service, event).replicas),
    }
}

/// The state of a service after an event.
struct Outcome {
    replicas: usize,
    version: u32,
    update_state: Option<&'static str>,
}

impl Outcome {
    fn of(service: Service, event: Event) -> Self {
        let replicas = service.replicas.count();
        let unchanged = Self { replicas, version: 1, update_state: None };
        match event {
            Event::StopFirst | Event::StartFirst | Event::PortChange => Self { version: 2, ..unchanged },
            Event::Rollback => Self { update_state: Some("rollback_completed"), ..unchanged },
            Event::Pause => Self { update_state: Some("paused"), ..unchanged },
            Event::ScaleUp => Self { replicas: replicas + 1, ..unchanged },
            Event::ScaleDown => Self { replicas: replicas - 1, ..unchanged },
            Event::None | Event::Crash | Event::DaemonRestart | Event::Drain | Event::PowerLoss => unchanged,
        }
    }
}

/// Waits until exactly the expected servers run, and every node that is up knows them.
fn settle(lab: &Lab, services: &[Service], event: Event) -> Result<()> {
    let settled = until("the services have settled", || {
        thread::sleep(Duration::from_millis(100));
        let mut expected = BTreeSet::new();
        for service in services {
            expected.extend(settled_tasks(lab, *service, event)?);
        }

        for (node, host) in lab.hosts.hosts.iter().enumerate() {
            if event == Event::PowerLoss && node == FIRST {
                continue;
            }
            let tasks = host.get("/tasks")?;
            let tasks = tasks.as_array().context("expected a list of tasks")?;
            for id in &expected {
                let runs = tasks.iter().any(|task| task["ID"] == **id && task["Status"]["State"] == "running");
                ensure!(runs, "{} does not list task {id} as running", host.node.name);
            }
        }
        Ok(())
    });

    let names: Vec<String> = services.iter().map(|service| service.name(lab.rounds)).collect();
    settled.with_context(|| lab.shoal(&format!("service ps --no-trunc {}", names.join(" "))).unwrap_or_default())
}

/// Returns the IDs of a service's tasks, or an error if the event is not over for the service.
fn settled_tasks(lab: &Lab, service: Service, event: Event) -> Result<Vec<String>> {
    let name = service.name(lab.rounds);
    let outcome = Outcome::of(service, event);
    let tasks: Vec<_> = lab.recorder.records().tasks_of(&name).into_iter().cloned().collect();
    let alive: Vec<_> = tasks.iter().filter(|task| task.exited.is_none()).collect();

    ensure!(alive.len() == outcome.replicas, "{name} has {} servers", alive.len());
    ensure!(event != Event::Crash || alive.len() < tasks.len(), "no server of {name} has exited");
    for task in &alive {
        let must_move = event.removes_node() && task.identity.node == FIRST;
        ensure!(task.is_running() && task.identity.version == outcome.version && !must_move, "{task:?} remains");
    }

    if let Some(expected) = outcome.update_state {
        let state = &lab.hosts.hosts[FAR].get(&format!("/services/{name}"))?["UpdateStatus"]["State"];
        ensure!(state == expected, "the update of {name} is {state}");
    }
    Ok(alive.iter().map(|task| task.identity.task.clone()).collect())
}

/// Removes the services, and waits until their servers have exited.
pub(crate) fn remove(lab: &Lab, services: &[Service]) -> Result<()> {
    let names: Vec<String> = services.iter().map(|service| service.name(lab.rounds)).collect();
    lab.shoal(&format!("service rm {}", names.join(" ")))?;
    // The labels of all rounds together would exceed a node's limit.
    for node in [FAR, FIRST, SECOND] {
        lab.shoal(&format!("node update --label-rm {} node{}", names.join(" --label-rm "), node + 1))?;
    }
    until("the servers have exited", || {
        ensure!(lab.recorder.records().tasks.iter().all(|(_, task)| task.exited.is_some()));
        Ok(())
    })
}
