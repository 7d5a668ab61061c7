//! Adopts the networking of running containers at startup, and repairs it while the daemon runs.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use serde::de::DeserializeOwned;
use shoal_overlay::local::{Changed, HostWatcher, Link, repair_links};
use shoal_sys::supervisor;
use tokio::time::timeout;

use super::members::CONFIG_FILE;
use super::run::{RUN_FILE, Run};
use super::{Entry, Member, Networks};
use crate::standalone::Error;

const REPAIR_INTERVAL: Duration = Duration::from_secs(3);

impl Networks {
    /// Loads all containers, each with its process if it runs, and removes the leftovers of the others.
    pub async fn recover(self: &Arc<Self>, members: Vec<(Member, Option<i32>)>) {
        for (member, pid) in members {
            self.load(member, pid);
        }
        self.publish_names();
        self.publish_claims();

        // All bridges must be known before the rules are replaced. A step that fails here is retried and logged later.
        for id in self.outdated() {
            let _ = self.create_bridges(&id).await;
            let _ = self.open_ports(&id).await;
        }
        let _ = self.update_host().await;
        self.remove_unused().await;

        supervisor::spawn("local-networks", keep_repairing(Arc::downgrade(self)));
        supervisor::spawn("local-links", watch_host(Arc::downgrade(self)));
    }

    /// Describes a change by another program that cannot be repaired.
    pub fn warning(&self) -> Option<String> {
        self.state.lock().warning.clone()
    }

    /// Returns the process of one running container for each local network that has any.
    pub fn one_process_per_network(&self) -> Vec<i32> {
        let state = self.state.lock();
        let mut processes = BTreeMap::new();
        for (entry, run) in state.running() {
            let interface = run.primary(true).or(run.interfaces.first());
            processes.extend(interface.and_then(|interface| interface.network.as_ref()).zip(entry.pid));
        }
        processes.into_values().collect()
    }

    fn load(&self, member: Member, pid: Option<i32>) {
        let run_file = member.directory.join(RUN_FILE);
        let mut entry = match read(&member.directory.join(CONFIG_FILE)) {
            Ok(config) => Entry::new(member, config),
            Err(error) => return tracing::warn!(container = member.id, %error, "cannot read a container's networks"),
        };

        let mut state = self.state.lock();
        match read::<Run>(&run_file) {
            Ok(mut run) if pid.is_some() => {
                run.interfaces.retain(|interface| interface.link.exists());
                run.is_outdated = true;
                entry.run = Some(run);
                entry.pid = pid;
            }
            Ok(run) => {
                entry.previous = run.links().flat_map(|link| link.ips()).collect();
                state.remove_in_background(run.interfaces.into_iter().filter(|interface| interface.link.exists()));
                // The next run replaces a file that remains.
                let _ = fs::remove_file(run_file);
            }
            Err(error) if pid.is_some() => {
                tracing::warn!(container = entry.member.id, %error, "cannot read a container's addresses: restart it");
            }
            Err(_) => {}
        }
        state.entries.insert(entry.member.id.clone(), entry);
    }

    /// Returns the running containers that need a repair, or new overlay addresses because the node's block changed.
    fn outdated(&self) -> Vec<String> {
        let cluster = self.cluster();
        let has_moved = |run: &Run| {
            let Some((claim, cluster)) = run.claim.as_ref().zip(cluster.as_ref()) else { return false };
            cluster.granted(claim).is_some_and(|granted| claim.addresses != Some(granted))
        };

        let state = self.state.lock();
        let outdated =
            state.running().filter(|(entry, run)| entry.pid.is_some() && (run.is_outdated || has_moved(run)));
        outdated.map(|(entry, _)| entry.member.id.clone()).collect()
    }

    async fn repair(&self, id: &str) -> Result<(), Error> {
        let Ok(_operation) = self.begin(id).await else { return Ok(()) };
        self.reconcile(id).await.map_err(|error| Error::Failed(format!("container {id:.12}: {error}")))
    }

    /// Restores the bridges, rules and links that have changed. Returns the first error.
    async fn repair_host(&self, changed: &Changed) -> Result<(), Error> {
        let mut result = self.repair_bridges(changed).await;
        result = result.and(self.repair_rules(changed.clone()).await);
        if changed.is_empty() {
            return result;
        }

        let running: Vec<String> = self.state.lock().running().map(|(entry, _)| entry.member.id.clone()).collect();
        for id in running {
            let repaired = self.repair_container(&id, changed).await;
            result = result.and(repaired.map_err(|error| Error::Failed(format!("container {id:.12}: {error}"))));
        }
        result
    }

    async fn repair_container(&self, id: &str, changed: &Changed) -> Result<(), Error> {
        if !self.attached(id).is_some_and(|(_, links)| links.iter().any(|link| link.needs_check(changed))) {
            return Ok(());
        }

        // The change may be part of an operation that is still running.
        let Ok(_operation) = self.begin(id).await else { return Ok(()) };
        let Some((pid, links)) = self.attached(id) else { return Ok(()) };
        let has_new_link = repair_links(pid, links).await.map_err(|error| Error::failed(&error))?;
        if has_new_link { self.set_sysctls(id).await } else { Ok(()) }
    }

    /// Returns the process and the links of a running container.
    fn attached(&self, id: &str) -> Option<(i32, Vec<Link>)> {
        let entry = self.entry(id).ok()?;
        Some((entry.pid?, entry.run.as_ref()?.links().cloned().collect()))
    }
}

/// Repairs the host after each change. It runs apart from [`keep_repairing`], which can wait for the cluster.
async fn watch_host(networks: Weak<Networks>) {
    let mut watcher = HostWatcher::start();
    // Anything may have happened while no daemon was running.
    let mut changed = Changed::everything();
    let mut has_failed = false;

    while let Some(networks) = networks.upgrade() {
        let result = networks.repair_host(&changed).await;
        // A single failure usually means that the other program had not finished.
        let warning = match &result {
            Err(error) if has_failed => Some(format!("cannot repair the network of standalone containers: {error}")),
            _ => None,
        };
        if let Some(text) = &warning
            && warning != networks.warning()
        {
            tracing::warn!("{text}");
        }
        networks.state.lock().warning = warning;
        has_failed = result.is_err();
        drop(networks);

        changed = timeout(REPAIR_INTERVAL, watcher.changed()).await.unwrap_or_default();
        if has_failed {
            changed = Changed::everything();
        }
    }
}

async fn keep_repairing(networks: Weak<Networks>) {
    let mut logged = Vec::new();
    while let Some(networks) = networks.upgrade() {
        let outdated = networks.outdated();
        let repairs: Vec<_> = outdated.iter().map(|id| networks.repair(id)).collect();
        let mut results = join_all(repairs).await;
        results.push(networks.remove_orphaned_bridges().await);

        let errors: Vec<String> = results.into_iter().filter_map(|result| Some(result.err()?.to_string())).collect();
        for error in errors.iter().filter(|error| !logged.contains(*error)) {
            tracing::warn!(error, "cannot repair the networking of containers; retrying");
        }
        logged = errors;

        drop(networks);
        tokio::time::sleep(REPAIR_INTERVAL).await;
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}
