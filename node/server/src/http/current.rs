//! Passes requests to the node that currently handles them.

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use shoal_operations::monitoring::MonitoringAccess;
use tokio::sync::watch;
use tower::ServiceExt;

/// The node that handles requests. It changes when the daemon joins a cluster or is unlocked.
#[derive(Clone)]
pub(crate) struct CurrentNode(pub(crate) watch::Receiver<Option<(MonitoringAccess, Router)>>);

impl CurrentNode {
    /// Returns the node, or `None` while the daemon is starting.
    pub(crate) fn get(&self) -> Option<MonitoringAccess> {
        self.0.borrow().as_ref().map(|(node, _)| node.clone())
    }

    /// Handles an API request, after waiting until there is a node.
    pub(crate) async fn handle(mut self, request: Request) -> Response {
        let router = self.0.wait_for(Option::is_some).await.ok().and_then(|current| Some(current.as_ref()?.1.clone()));
        let Some(router) = router else { return std::future::pending().await };
        router.oneshot(request).await.unwrap_or_else(|never| match never {})
    }
}
