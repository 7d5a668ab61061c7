//! Checks that the current binary computes the same revisions as the release that stored the services.
//!
//! A revision is a hash of the encoded task spec, so one different byte would replace all tasks of a service. The API
//! does not show revisions, but every release writes them into a label of each task's container.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::support::hosts::{Host, Hosts};
use crate::support::until;

/// The revisions of the tasks that were running when the nodes were killed, by the name of their service.
pub(in crate::upgrade) struct Revisions(BTreeMap<String, BTreeSet<u64>>);

impl Revisions {
    /// Reads the revisions from an unpacked archive. Call this before a node starts.
    pub(in crate::upgrade) fn stored(hosts: &Hosts) -> Result<Self> {
        let mut revisions = Self(BTreeMap::new());
        for host in &hosts.hosts {
            for container in fs::read_dir(containers(host))? {
                let container = container?.path();
                if !container.join("exit.json").exists() {
                    revisions.add(&container)?;
                }
            }
        }
        ensure!(!revisions.0.is_empty(), "the archive has no running tasks");
        Ok(revisions)
    }

    /// Waits until each service runs exactly its stored revisions. A service with a canary has two.
    pub(in crate::upgrade) fn check_running_tasks(&self, hosts: &Hosts) -> Result<()> {
        until("all services run their stored revisions", || {
            let mut running = Self(BTreeMap::new());
            for host in &hosts.hosts {
                for task in own_tasks(host)? {
                    running.add(&containers(host).join(task))?;
                }
            }
            ensure!(running.0 == self.0, "stored: {:?}, running: {:?}", self.0, running.0);
            Ok(())
        })
    }

    fn add(&mut self, container: &Path) -> Result<()> {
        let spec: Value = serde_json::from_slice(&fs::read(container.join("spec.json"))?)?;
        let label = spec["labels"]["shoal.order"].as_str().context("the container is not a task")?;
        let order: Value = serde_json::from_str(label)?;

        let service = order["service_name"].as_str().context("the task has no service")?;
        let revision = order["revision"].as_u64().context("the task has no revision")?;
        self.0.entry(service.to_owned()).or_default().insert(revision);
        Ok(())
    }
}

/// Updates all services without a change, which computes their revisions again. No task may be replaced.
pub(super) fn check_empty_updates(hosts: &Hosts) -> Result<()> {
    let manager = &hosts.hosts[0];
    let before = wait_for_rest(hosts)?;

    for service in lasting_services(manager)? {
        let name = service["Spec"]["Name"].as_str().context("the service has no name")?;
        manager.ok(&format!("service update --detach {name}"))?;
    }

    let after = wait_for_rest(hosts)?;
    let mut replaced = String::new();
    for task in before.difference(&after) {
        replaced += &manager.get(&format!("/tasks/{task}"))?.to_string();
    }
    ensure!(before.is_subset(&after), "an update without changes has replaced tasks: {replaced}");
    Ok(())
}

/// Waits until no update or rollback is in progress, and returns the running tasks.
fn wait_for_rest(hosts: &Hosts) -> Result<BTreeSet<String>> {
    hosts.agree()?;
    until("all updates have ended", || {
        for service in lasting_services(&hosts.hosts[0])? {
            let state = &service["UpdateStatus"]["State"];
            ensure!(state.is_null() || state == "completed" || state == "rollback_completed", "{service}");
        }
        Ok(())
    })?;
    hosts.agree()?;

    let mut tasks = BTreeSet::new();
    for host in &hosts.hosts {
        tasks.extend(own_tasks(host)?);
    }
    Ok(tasks)
}

/// Returns all services except jobs, which run again after every update.
fn lasting_services(manager: &Host) -> Result<Vec<Value>> {
    let mut services: Vec<Value> = serde_json::from_value(manager.get("/services")?)?;
    services.retain(|service| service["Spec"]["Mode"]["ReplicatedJob"].is_null());
    Ok(services)
}

/// Returns the IDs of the tasks that run on a host, according to its own node.
pub(in crate::upgrade) fn own_tasks(host: &Host) -> Result<BTreeSet<String>> {
    let containers: Vec<Value> = serde_json::from_value(host.get("/containers/json")?)?;
    let tasks = containers.iter().filter_map(|container| container["Labels"]["com.docker.swarm.task.id"].as_str());
    Ok(tasks.map(str::to_owned).collect())
}

fn containers(host: &Host) -> PathBuf {
    host.node.directory.join("data/containers/containers")
}
