//! Asks and answers whether a node has released a stopping task, which means that it sends the task no new clients.
//!
//! See `docs/internals/rollouts.md#draining`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_cluster::io::DRAIN;
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{NodeId, TaskId, Views};
use shoal_dns::DnsServer;
use tokio::time::timeout;

use crate::driver::batching::UNPACED_MEMBERS_MAX;
use crate::network::reconcile::AppliedViews;

/// How long a client is assumed to use the task addresses that it has read. Many keep them far beyond the TTL.
const ADDRESS_LIFETIME: Duration = Duration::from_mins(1);

/// A node's answer about a stopping task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Release {
    Released,
    /// The node has not switched to other tasks in time.
    NotApplied,
    /// The previous daemon's DNS answers may still be valid.
    JustStarted,
    DnsClients,
    ApiClients,
}

/// The parts of this node that lead clients to tasks.
pub struct TaskUsers {
    /// The views of the packet rules, the published ports and DNS.
    pub network: AppliedViews,
    /// The views of the HTTPS proxy.
    pub https: AppliedViews,
    dns: Arc<DnsServer>,
    last_api_read: Mutex<Option<Instant>>,
    started: Instant,
}

impl TaskUsers {
    pub fn new(dns: Arc<DnsServer>) -> Self {
        Self {
            network: AppliedViews::default(),
            https: AppliedViews::default(),
            dns,
            last_api_read: Mutex::default(),
            started: Instant::now(),
        }
    }

    /// Records that a program which may be a proxy reads the addresses of tasks from the API.
    pub fn record_api_read(&self) {
        *self.last_api_read.lock() = Some(Instant::now());
    }

    /// Waits for at most the default stop delay until this node has released a task.
    pub(super) async fn release(&self, id: TaskId) -> Release {
        if self.started.elapsed() < DRAIN {
            return Release::JustStarted;
        }
        timeout(DRAIN, self.release_when_applied(id)).await.unwrap_or(Release::NotApplied)
    }

    async fn release_when_applied(&self, id: TaskId) -> Release {
        until_withdrawn(&self.https, id).await;
        let service = until_withdrawn(&self.network, id).await;

        if self.dns.has_revealed_tasks(&service, ADDRESS_LIFETIME) {
            Release::DnsClients
        } else if self.last_api_read.lock().is_some_and(|read| read.elapsed() < ADDRESS_LIFETIME) {
            Release::ApiClients
        } else {
            Release::Released
        }
    }
}

/// Waits until a component uses other tasks in place of this task. Returns the lowercase name of the service.
async fn until_withdrawn(applied: &AppliedViews, id: TaskId) -> String {
    let mut views = applied.subscribe();
    loop {
        let service = views.borrow_and_update().as_ref().and_then(|views| withdrawn_from(views, &id));
        if let Some(service) = service {
            return service;
        }
        // The channel cannot close while its sender is borrowed.
        let _ = views.changed().await;
    }
}

fn withdrawn_from(views: &Views, id: &TaskId) -> Option<String> {
    // A task that is merely unknown or unreachable could still appear in the names.
    let task = views.task(id).filter(|task| task.report.state >= TaskState::Stopping)?;
    let service = views.service(&task.report.service)?;
    let name = service.spec.name.folded();
    let ready = views.names.services.get(name)?;
    (!ready.is_empty() && !ready.contains(&task.report.addresses)).then(|| name.to_owned())
}

/// Returns the nodes that must release a task, or `None` if there are too many or one of them cannot be asked.
///
/// A node that is down counts, because its packet rules and its proxy outlive its daemon.
pub(super) fn nodes_to_ask(views: &Views) -> Option<Vec<NodeId>> {
    let mut nodes = Vec::new();
    for member in views.members.iter() {
        if member.state == MemberState::Left || views.removed.contains_key(&member.id) {
            continue;
        }
        if !member.state.is_up() {
            return None;
        }
        nodes.push(member.id);
    }
    (views.settled && (1..=UNPACED_MEMBERS_MAX).contains(&nodes.len())).then_some(nodes)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const TASK: TaskId = TaskId([77; 16]);

    /// Returns views in which the task has host number 2, and its service's name leads to `ready`.
    fn views(state: TaskState, ready: &[u8]) -> Option<Arc<Views>> {
        let mut views = crate::testing::views();
        let block = views.routes.own;
        let mut task = views.tasks[0].clone();
        task.report.id = TASK;
        task.report.service = views.services[0].id;
        task.report.state = state;
        task.report.addresses = block.host(2);
        views.tasks = [task].into_iter().collect();

        let name = views.services[0].spec.name.folded().to_owned();
        Arc::make_mut(&mut views.names).services.insert(name, ready.iter().map(|host| block.host(*host)).collect());
        Some(Arc::new(views))
    }

    #[tokio::test]
    async fn release_needs_the_network_and_the_proxy() {
        let users = TaskUsers::new(Arc::new(DnsServer::new(Default::default())));
        let withdrawn = views(TaskState::Stopping, &[3]);
        let unknown = Some(Arc::new(crate::testing::views()));
        let still_named = views(TaskState::Stopping, &[2, 3]);

        for stale in [None, unknown, still_named, views(TaskState::Running, &[3]), views(TaskState::Stopping, &[])] {
            for (late, other) in [(&users.network, &users.https), (&users.https, &users.network)] {
                late.send_replace(stale.clone());
                other.send_replace(withdrawn.clone());
                let mut answer = std::pin::pin!(users.release_when_applied(TASK));
                assert_eq!((&mut answer).now_or_never(), None);

                late.send_replace(withdrawn.clone());
                assert_eq!(answer.await, Release::Released);
            }
        }

        users.record_api_read();
        assert_eq!(users.release_when_applied(TASK).await, Release::ApiClients);
    }

    #[test]
    fn failed_nodes_and_large_clusters_keep_the_delay() {
        let mut views = crate::testing::views();
        let member = views.members[0].clone();
        views.members = vec![member.clone(); 3];
        assert_eq!(nodes_to_ask(&views).unwrap().len(), 3);

        views.members[1].state = MemberState::Left;
        assert_eq!(nodes_to_ask(&views).unwrap().len(), 2);
        views.members[1].state = MemberState::Down;
        assert_eq!(nodes_to_ask(&views), None);
        views.members = vec![member; UNPACED_MEMBERS_MAX + 1];
        assert_eq!(nodes_to_ask(&views), None);
    }
}
