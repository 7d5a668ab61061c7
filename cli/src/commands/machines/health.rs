//! Decides whether the cluster can spare a node, and waits until it has recovered from the node's absence.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use bollard::models::{Node, Service};
use shoal_api::status::Status;
use shoal_client::Client;
use shoal_client::options::Filters;
use tokio::time::{sleep, timeout};

use crate::commands::output::Output;
use crate::commands::service::is_job;
use crate::remote::standing::Standing;
use crate::remote::target::Target;

pub const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The longest wait for a cluster that is unhealthy although this command has not touched it.
pub const PATIENCE: Duration = Duration::from_mins(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Clone, Copy, Debug)]
struct Tasks {
    running: u64,
    desired: u64,
}

/// The task counts of all services except jobs.
#[derive(Debug, Default)]
pub struct Services(BTreeMap<String, Tasks>);

impl Services {
    fn of(services: Vec<Service>) -> Self {
        let mut counts = BTreeMap::new();
        for service in services {
            let spec = service.spec.unwrap_or_default();
            let status = service.service_status.unwrap_or_default();
            if !is_job(&spec) {
                let running = status.running_tasks.unwrap_or(0);
                // A one-time task that has done its work is not missing.
                let desired = status.desired_tasks.unwrap_or(0).saturating_sub(status.completed_tasks.unwrap_or(0));
                counts.insert(spec.name.unwrap_or_default(), Tasks { running, desired });
            }
        }
        Self(counts)
    }

    pub fn running(&self, service: &str) -> u64 {
        self.0.get(service).map_or(0, |tasks| tasks.running)
    }

    /// Returns the names of the services that lack tasks.
    pub fn incomplete(&self) -> Vec<&str> {
        self.0.iter().filter(|(_, tasks)| tasks.running < tasks.desired).map(|(name, _)| name.as_str()).collect()
    }

    /// Fails if a service has lost tasks that it still needs.
    fn check_recovered(&self, before: &Self) -> anyhow::Result<()> {
        for (name, Tasks { running, desired }) in &self.0 {
            ensure!(*running >= before.running(name).min(*desired), "service {name} has {running} of {desired} tasks");
        }
        Ok(())
    }
}

/// A connection to the cluster that outlasts the restart of its manager.
pub struct Cluster<'a> {
    pub target: &'a Target,
    pub client: Client,
}

impl<'a> Cluster<'a> {
    pub async fn new(target: &'a Target, client: &Client) -> anyhow::Result<Self> {
        Standing::of(client).await?.check_manager(None)?;
        Ok(Self { target, client: client.clone() })
    }

    /// Lists the members, with the workers first. A bad release or kernel then shows before it affects a manager.
    pub async fn nodes(&self) -> anyhow::Result<Vec<Node>> {
        let mut nodes = Vec::new();
        for member in self.client.status().await?.members {
            nodes.push(self.client.node(&member.id).await?);
        }
        nodes.sort_by_key(|node| node.manager_status.is_some());
        Ok(nodes)
    }

    /// Fails if a node would be locked after a restart, with no other manager to unlock it.
    pub async fn check_unlockable(&self, id: &str) -> anyhow::Result<()> {
        let settings = self.client.cluster().await?.spec.and_then(|spec| spec.encryption_config);
        if settings.and_then(|settings| settings.auto_lock_managers) != Some(true) {
            return Ok(());
        }

        let members = self.client.status().await?.members;
        ensure!(
            members.iter().any(|member| member.id != id && member.role == "manager" && member.state == "alive"),
            "the only unlocked manager would be locked after its restart: add a manager with `shoal node promote`, or \
             run `shoal update --autolock=false` first"
        );
        Ok(())
    }

    /// Waits briefly until all nodes are up and agree. A missing node may be restarting for another user.
    pub async fn check_ready(&mut self, limit: Duration, output: &mut Output) -> anyhow::Result<Services> {
        self.wait(&Services::default(), limit.min(PATIENCE), output)
            .await
            .context("all nodes must be up and agree (see `shoal status`, and remove a lost node with `shoal node rm`)")
    }

    /// Waits until all nodes are up and agree, and each service has as many tasks as before.
    pub async fn wait(&mut self, before: &Services, limit: Duration, output: &mut Output) -> anyhow::Result<Services> {
        let started = Instant::now();
        loop {
            match self.check(before).await {
                Err(reason) if started.elapsed() < limit => output.progress(&format!("waiting: {reason}")),
                result => {
                    output.clear_progress();
                    return result;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn check(&mut self, before: &Services) -> anyhow::Result<Services> {
        let status = match status(&self.client).await {
            Ok(status) => status,
            Err(_) => {
                self.client = self.target.connect().await?;
                status(&self.client).await?
            }
        };
        check_members(&status)?;

        let services = Services::of(self.client.services_with_status(&Filters::none()).await?);
        services.check_recovered(before)?;
        Ok(services)
    }
}

pub async fn status(client: &Client) -> anyhow::Result<Status> {
    Ok(timeout(RESPONSE_TIMEOUT, client.status()).await.ok().context("the node does not respond")??)
}

/// Fails unless a node sees all members, and agrees with them.
pub fn check_members(status: &Status) -> anyhow::Result<()> {
    if let Some(member) = status.members.iter().find(|member| member.state != "alive") {
        bail!("node {} is not up", member.name);
    }
    ensure!(status.agreed, "the nodes do not agree yet");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web(running: u64, desired: u64) -> Services {
        Services([("web".to_owned(), Tasks { running, desired })].into())
    }

    #[test]
    fn only_lost_tasks_delay_the_next_node() {
        assert!(web(2, 3).check_recovered(&web(3, 3)).is_err());
        assert!(web(2, 3).check_recovered(&web(2, 3)).is_ok(), "the task was already missing");
        assert!(web(1, 1).check_recovered(&web(3, 3)).is_ok(), "the service was scaled down");
        assert!(Services::default().check_recovered(&web(3, 3)).is_ok(), "the service was removed");
    }
}
