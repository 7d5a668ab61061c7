//! Short requests between nodes for data that is not replicated. See `docs/internals/protocol.md#queries`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_api::firewall::FirewallChange;
use shoal_cluster::reports::usage::Usage;
use shoal_cluster::{NodeId, TaskId, Views};
use shoal_containers::Runtime;
use shoal_overlay::Overlay;
use shoal_overlay::host_firewall::Needs;
use shoal_sys::readers;
use tokio::sync::{RwLock, Semaphore, watch};
use tokio::time::timeout;

use super::audit::{AuditLog, Filter, Line};
use super::objects::Wanted;
use super::release::{self, Release, TaskUsers};
use super::{containers, paths, requests, resources, traffic};
use crate::diagnostics::firewall;
use crate::executor::early_stop::ConfirmFn;
use crate::https::Https;
use crate::log_archive::{LogArchive, Selection};
use crate::standalone::Standalone;
use crate::tasks::{QueryFn, TaskError};

const TIMEOUT: Duration = Duration::from_secs(5);
/// Each command of a firewall takes seconds on a small machine.
const FIREWALL_TIMEOUT: Duration = Duration::from_mins(10);
/// The maximum number of nodes that are asked at the same time.
const ASKED_MAX: usize = 64;
/// The maximum number of tasks whose release is awaited at the same time. It leaves streams for logs and commands.
const RELEASES_MAX: usize = 16;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Query {
    /// Returns the usage of the host and of these tasks.
    Resources(Vec<TaskId>),
    /// Returns the usage of the host and of each service, without reading any container.
    Usage,
    /// Returns the standalone containers.
    Containers,
    /// Returns ended tasks from the node's log archive.
    Archive(Selection),
    /// Returns entries of the node's own audit log and of its copies of other logs.
    Audit(Filter),
    /// Appends the lines that follow the line `after` to the copy of the sender's audit log. Returns the sequence
    /// number of the copy's last line. Workers may send this query too.
    CopyAudit { after: u64, lines: Vec<Line> },
    /// Returns entries of the logs of the node's HTTPS proxy.
    Requests(requests::Filter),
    /// Returns the published ports, and which of them ufw or firewalld closes.
    FirewallPorts,
    /// Adds the missing rules to ufw or firewalld.
    ChangeFirewall(FirewallChange),
    /// Returns the paths of the node's tunnels.
    Paths,
    /// Returns the request counts of the node's HTTPS proxy, for one service or for all.
    Traffic { service: Option<String> },
    /// Returns whether the node sends no new clients to a stopping task. Workers may ask too.
    Release(TaskId),
    /// Returns whether the node knows at least one of these objects.
    Knows(Vec<Wanted>),
    /// Returns whether the node is a manager that is not about to leave.
    Stays,
}

impl Query {
    /// Returns `true` if the cluster itself depends on the response, which therefore must not wait for read requests.
    fn is_internal(&self) -> bool {
        // The verdict on a canary needs the request counts.
        matches!(self, Self::CopyAudit { .. } | Self::Release(_) | Self::Traffic { .. } | Self::Stays)
    }
}

/// Sends queries to any node, including this node.
#[derive(Clone)]
pub struct Queries {
    pub own: NodeId,
    pub send: QueryFn,
    /// Locked for writing while this node handles a request to leave.
    pub leaving: Arc<RwLock<()>>,
    pub views: watch::Receiver<Arc<Views>>,
}

/// Why a node has not answered a query. The message is a phrase about that node.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    #[error("it is down")]
    Down,
    #[error("it did not respond in time")]
    Timeout,
    #[error("it sent an invalid response")]
    InvalidResponse,
    #[error("{0}")]
    Failed(String),
}

impl Queries {
    /// Asks one node.
    pub async fn ask<T: DeserializeOwned>(&self, node: NodeId, query: &Query) -> Result<T, QueryError> {
        if node != self.own && !is_reachable(&self.views.borrow(), &node) {
            return Err(QueryError::Down);
        }

        let is_slow = matches!(query, Query::FirewallPorts | Query::ChangeFirewall(_));
        let limit = if is_slow { FIREWALL_TIMEOUT } else { TIMEOUT };
        let query = serde_json::to_vec(query).map_err(|error| QueryError::Failed(error.to_string()))?;
        let response = match timeout(limit, (self.send)(node, query)).await {
            Ok(Ok(response)) => response,
            Ok(Err(TaskError::Unreachable(reason))) => return Err(QueryError::Failed(reason)),
            Ok(Err(error)) => return Err(QueryError::Failed(error.to_string())),
            Err(_) => return Err(QueryError::Timeout),
        };
        serde_json::from_slice(&response).map_err(|_| QueryError::InvalidResponse)
    }

    /// Asks several nodes, and yields their responses in order of arrival.
    pub fn ask_each<T: DeserializeOwned>(
        &self,
        queries: BTreeMap<NodeId, Query>,
    ) -> impl Stream<Item = (NodeId, Result<T, QueryError>)> {
        let ask = move |(node, query): (NodeId, Query)| async move { (node, self.ask(node, &query).await) };
        futures::stream::iter(queries).map(ask).buffer_unordered(ASKED_MAX)
    }

    /// Returns the function with which the executor asks all nodes about a stopping task.
    pub fn into_confirm_fn(self) -> ConfirmFn {
        let permits = Arc::new(Semaphore::new(RELEASES_MAX));
        Arc::new(move |task| {
            let queries = self.clone();
            let permits = Arc::clone(&permits);
            async move {
                let _permit = permits.acquire().await;
                queries.is_released(task).await
            }
            .boxed()
        })
    }

    async fn is_released(&self, task: TaskId) -> bool {
        let Some(nodes) = release::nodes_to_ask(&self.views.borrow()) else { return false };
        let queries = nodes.into_iter().map(|node| (node, Query::Release(task))).collect();

        let mut answers = std::pin::pin!(self.ask_each::<Release>(queries));
        while let Some((node, answer)) = answers.next().await {
            if answer != Ok(Release::Released) {
                tracing::debug!(%node, ?answer, "a node has not released the task, so the full stop delay applies");
                return false;
            }
        }
        true
    }
}

/// Returns `true` if a node is up and has not been removed.
pub(super) fn is_reachable(views: &Views, node: &NodeId) -> bool {
    views.member(node).is_some_and(|member| member.state.is_up()) && !views.removed.contains_key(node)
}

/// Handles the queries that this node receives.
pub struct QueryHandler {
    pub own: NodeId,
    pub data: PathBuf,
    pub log_archive: Arc<LogArchive>,
    pub runtime: Runtime,
    pub standalone: Weak<Standalone>,
    pub usage: watch::Receiver<BTreeMap<TaskId, Usage>>,
    pub overlay: Weak<Overlay>,
    pub https: Https,
    pub task_users: Arc<TaskUsers>,
    pub audit: Arc<AuditLog>,
    /// See [`Queries::leaving`].
    pub leaving: Arc<RwLock<()>>,
    pub views: watch::Receiver<Arc<Views>>,
}

impl QueryHandler {
    pub fn into_fn(self) -> QueryFn {
        let handler = Arc::new(self);
        Arc::new(move |asker, query| {
            let handler = Arc::clone(&handler);
            async move { handler.handle(asker, &query).await.map_err(|error| TaskError::Refused(format!("{error:#}"))) }
                .boxed()
        })
    }

    async fn handle(self: Arc<Self>, asker: NodeId, query: &[u8]) -> anyhow::Result<Vec<u8>> {
        let query: Query = serde_json::from_slice(query)?;
        let is_trusted = asker == self.own || self.views.borrow().is_manager(&asker);
        let is_for_workers = matches!(query, Query::CopyAudit { .. } | Query::Release(_));
        anyhow::ensure!(is_trusted || is_for_workers, "only a manager can ask other nodes");

        if query.is_internal() {
            self.answer(asker, query).await
        } else {
            readers::run(async move { self.answer(asker, query).await }).await?
        }
    }

    /// The driver cannot publish new views while they are borrowed.
    fn views(&self) -> Arc<Views> {
        Arc::clone(&self.views.borrow())
    }

    fn firewall_needs(&self) -> anyhow::Result<Needs> {
        let parts = self.overlay.upgrade().zip(self.standalone.upgrade());
        let (overlay, standalone) = parts.ok_or_else(|| anyhow::anyhow!("the node is stopping"))?;
        Ok(firewall::needs(&self.views(), &overlay, &standalone))
    }

    async fn answer(&self, asker: NodeId, query: Query) -> anyhow::Result<Vec<u8>> {
        let audit = Arc::clone(&self.audit);
        let own = self.own;
        let response = match query {
            Query::Resources(tasks) => serde_json::to_vec(&resources::read(&self.runtime, &self.data, tasks).await),
            Query::Usage => {
                let services = resources::by_service(&self.views(), own, &self.usage.borrow());
                serde_json::to_vec(&resources::NodeUsage { host: resources::of_host(&self.data), services })
            }
            Query::Containers => {
                let standalone = self.standalone.upgrade().ok_or_else(|| anyhow::anyhow!("the node is stopping"))?;
                serde_json::to_vec(&containers::read(&standalone).await)
            }
            Query::FirewallPorts => {
                let needs = self.firewall_needs()?;
                serde_json::to_vec(&tokio::task::spawn_blocking(move || firewall::ports(needs)).await?)
            }
            Query::ChangeFirewall(change) => {
                let needs = Needs { approved: change.open, ..self.firewall_needs()? };
                serde_json::to_vec(&tokio::task::spawn_blocking(move || firewall::fix(&needs)).await?)
            }
            Query::Paths => {
                let overlay = self.overlay.upgrade().ok_or_else(|| anyhow::anyhow!("the node is stopping"))?;
                serde_json::to_vec(&paths::local(&own, &overlay, &self.views()))
            }
            Query::Traffic { service } => {
                let series = traffic::local(&self.https).await;
                let mut series = series.ok_or_else(|| anyhow::anyhow!("its HTTPS proxy is not running"))?;
                series.retain(|series| service.as_ref().is_none_or(|name| *name == series.key.service));
                serde_json::to_vec(&series)
            }
            Query::Knows(wanted) => {
                let views = Arc::clone(&self.views.borrow());
                serde_json::to_vec(&wanted.iter().any(|object| object.is_in(&views)))
            }
            Query::Stays => {
                let views = self.views();
                let is_leaving =
                    self.leaving.try_read().is_err() || views.member(&own).is_none_or(|it| it.meta.leaving);
                serde_json::to_vec(&(views.is_manager(&own) && !is_leaving))
            }
            Query::Release(task) => serde_json::to_vec(&self.task_users.release(task).await),
            Query::Requests(filter) => serde_json::to_vec(&requests::local(&self.https, &self.data, filter).await?),
            Query::Archive(selection) => {
                let archive = Arc::clone(&self.log_archive);
                readers::LOGS.run(move |_| serde_json::to_vec(&archive.list(&selection))).await?
            }
            Query::Audit(filter) => {
                serde_json::to_vec(&readers::RECORDS.run(move |caller| audit.search(own, &filter, caller)).await??)
            }
            Query::CopyAudit { after, lines } => {
                let name = self.views.borrow().member(&asker).map(|member| member.meta.name.to_string());
                let name = name.ok_or_else(|| anyhow::anyhow!("the sender is not a member"))?;
                let stored = tokio::task::spawn_blocking(move || audit.store_copy(asker, &name, after, lines));
                serde_json::to_vec(&stored.await??)
            }
        };
        Ok(response?)
    }
}
