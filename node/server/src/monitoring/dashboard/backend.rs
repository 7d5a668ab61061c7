//! Connects the dashboard to this node.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::Method;
use axum::response::Response;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use shoal_api::audit::AuditEntry;
use shoal_cluster::intent::model::monitoring::Login;
use shoal_cluster::membership::member::Role;
use shoal_cluster::{Command, MonitoringCommand, ObjectId};
use shoal_dashboard::Backend;
use shoal_dashboard::snapshot::{Inventory, Snapshot};
use shoal_operations::access::{Permissions, valid_grant};
use shoal_operations::monitoring::MonitoringAccess;

use super::{inventory, snapshot};
use crate::access::routes::needed_role;
use crate::access::via_dashboard;
use crate::http::credential::Credential;
use crate::http::current::CurrentNode;
use crate::monitoring::audit;

pub(super) struct NodeBackend(pub(super) CurrentNode);

impl NodeBackend {
    /// Returns the node if it is a manager, and otherwise a message for the browser.
    pub(super) fn manager(&self) -> Result<MonitoringAccess, &'static str> {
        match self.0.get() {
            None => Err("This node is starting."),
            Some(node) if node.cluster.is_locked() => {
                Err("This node is locked. Run shoal unlock, or use another manager.")
            }
            Some(node) if node.cluster.is_waiting() || node.cluster.is_removed() => {
                Err("This node is not in a cluster.")
            }
            Some(node) if node.cluster.role() == Role::Worker => Err("This node is a worker. Use a manager instead."),
            Some(node) => Ok(node),
        }
    }

    /// Returns `None` if the login's grant has expired or was revoked.
    fn permissions(&self, login: &Login) -> Option<Permissions> {
        let Some(id) = &login.grant else { return Some(Permissions::Admin) };
        valid_grant(&self.manager().ok()?.cluster.views(), id).map(Permissions::of)
    }

    /// Applies a change to the logins, and records it in the audit log.
    fn change_logins(
        &self,
        user: &str,
        action: &str,
        command: MonitoringCommand,
    ) -> BoxFuture<'static, Result<(), String>> {
        let node = self.manager();
        let entry = node.as_ref().ok().map(|node| audit::new_entry(&node.cluster, &via_dashboard(user), action, ""));

        Box::pin(async move {
            let node = node?;
            let applied = node.cluster.apply(Command::Monitoring(command)).await;
            let status = Some(if applied.is_ok() { 200 } else { 503 });
            Arc::clone(&node.monitoring.audit).record(AuditEntry { status, ..entry.unwrap_or_default() }).await;
            applied.map(drop).map_err(|error| error.to_string())
        })
    }
}

impl Backend for NodeBackend {
    fn cluster_id(&self) -> Result<String, &'static str> {
        self.manager().map(|node| shoal_mesh::identity::short(&node.cluster.about.shoal))
    }

    fn snapshot(&self) -> Result<Snapshot, &'static str> {
        self.manager().map(|node| snapshot::of(&node, &node.cluster.views()))
    }

    fn snapshot_for(&self, login: &Login) -> Result<Snapshot, &'static str> {
        self.permissions(login).unwrap_or(Permissions::Read).enforce_now(|| self.snapshot())
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        let views = self.manager().ok().map(|node| node.cluster.views);
        let next = |views: Option<tokio::sync::watch::Receiver<_>>| async move {
            let mut views = views?;
            views.changed().await.ok()?;
            Some(((), Some(views)))
        };
        futures::stream::unfold(views, next).boxed()
    }

    fn inventory(&self) -> Inventory {
        self.manager().map_or_default(|node| inventory::of(&node.cluster.views()))
    }

    fn request(&self, login: &Login, mut request: Request) -> BoxFuture<'static, Response> {
        request.extensions_mut().insert(Credential::Login { user: login.user.clone(), grant: login.grant });
        self.0.clone().handle(request).boxed()
    }

    fn login(&self, id: &ObjectId) -> Option<Login> {
        let views = self.manager().ok()?.cluster.views();
        views.monitoring.logins.get(&id.to_string()).filter(|login| self.permissions(login).is_some()).cloned()
    }

    fn may_change(&self, login: &Login, stack: Option<&str>) -> bool {
        !login.is_read_only && self.permissions(login).is_some_and(|permissions| permissions.manages(stack))
    }

    fn may_get(&self, login: &Login, path: &str) -> bool {
        self.permissions(login).is_some_and(|permissions| permissions.role() >= needed_role(&Method::GET, path))
    }

    fn add_login(&self, login: Login) -> BoxFuture<'static, Result<(), String>> {
        if self.permissions(&login).is_none() {
            return std::future::ready(Err("This access has expired or was revoked.".to_owned())).boxed();
        }
        self.change_logins(&login.user.clone(), "dashboard sign-in", MonitoringCommand::AddLogin(login))
    }

    fn remove_login(&self, login: &Login) -> BoxFuture<'static, Result<(), String>> {
        self.change_logins(&login.user, "dashboard sign-out", MonitoringCommand::RemoveLogins(Some(login.id)))
    }
}
