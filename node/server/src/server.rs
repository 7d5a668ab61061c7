//! The API server. It keeps one socket open for the daemon's whole life, before and after the node joins a cluster.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use axum::Router;
use axum::extract::{FromRef, Request};
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse;
use axum::routing::get;
use shoal_api::access::keys_socket;
use shoal_engine::driver::commands::ApplyError;
use shoal_engine::executor::socket::read_only_path;
use shoal_operations::monitoring::MonitoringAccess;
use shoal_sys::error_chain::chain;
use shoal_sys::supervisor;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::access::routes::is_read;
use crate::http::credential::Clients;
use crate::http::current::CurrentNode;
use crate::http::error::ApiError;
use crate::http::reading::Reads;
use crate::http::socket::ApiSocket;
use crate::http::{connections, tcp};
use crate::monitoring::dashboard::{DashboardConfig, DashboardServer};
use crate::router::router;
use crate::state::ApiState;

pub struct Server {
    node: watch::Sender<Option<(MonitoringAccess, Router)>>,
    dashboard: Arc<DashboardServer>,
    rejecting: CancellationToken,
    stopping: CancellationToken,
    router: Router,
    serving: TaskTracker,
}

impl Server {
    /// Starts serving on the socket. Requests wait until [`answer_for`](Self::answer_for) provides a node.
    pub fn start(socket: ApiSocket, dashboard: DashboardConfig) -> Self {
        let (node, current) = watch::channel(None);
        let current = CurrentNode(current);
        let dashboard = DashboardServer::new(dashboard, current.clone());

        let for_requests = Arc::clone(&dashboard);
        let rejecting = CancellationToken::new();
        let rejected = rejecting.clone();
        let dispatch = move |mut request: Request| async move {
            if rejected.is_cancelled() {
                return ApiError::from(ApplyError::Stopping).into_response();
            }
            request.extensions_mut().insert(for_requests);
            current.handle(request).await
        };

        let router = Router::new().fallback(dispatch);
        let server = Self {
            node,
            dashboard,
            rejecting,
            stopping: CancellationToken::new(),
            router,
            serving: TaskTracker::new(),
        };
        server.serve("api", socket, Clients::Administrators);
        server
    }

    /// Opens the sockets for SSH keys and for tasks beside the main socket. The node also works without them.
    pub async fn open_restricted_sockets(&self, main: &Path) {
        match ApiSocket::bind_open(&keys_socket(main)).await {
            Ok(socket) => self.serve("api-keys", socket, Clients::Keys(CurrentNode(self.node.subscribe()))),
            Err(error) => tracing::warn!(error = chain(&error), "SSH keys cannot use this node"),
        }
        match ApiSocket::bind_for_containers(&read_only_path(main)).await {
            Ok(socket) => self.serve("api-tasks", socket, Clients::Tasks),
            Err(error) => tracing::warn!(error = chain(&error), "tasks cannot get the read-only socket"),
        }
    }

    /// Each socket has its own limits, so that restricted clients cannot use up the connections of administrators.
    fn serve(&self, name: &'static str, socket: ApiSocket, clients: Clients) {
        let stopped = self.stopping.clone().cancelled_owned();
        let limits = connections::Limits::default();
        let reads = Reads::default();
        let router = self.router.clone().layer(from_fn(move |request: Request, next: Next| {
            let reads = reads.clone();
            async move {
                if is_read(request.method(), request.uri()) {
                    reads.handle(next.run(request)).await
                } else {
                    next.run(request).await
                }
            }
        }));

        let serving = connections::serve_clients(socket, clients, router, limits, stopped);
        self.serving.spawn(supervisor::supervised(name, serving));
    }

    /// Opens the TCP ports for the metrics and the dashboard, if they are configured.
    pub async fn open_ports(&self, metrics: Option<SocketAddr>) -> anyhow::Result<()> {
        if let Some(address) = metrics {
            let listener = TcpListener::bind(address).await.with_context(|| {
                format!("cannot serve metrics on {address}: free the address or choose another with --metrics-listen")
            })?;

            let current = CurrentNode(self.node.subscribe());
            let metrics = get(move |request: Request| current.clone().handle(request));
            supervisor::spawn(
                "metrics",
                tcp::serve(listener, Router::new().route("/metrics", metrics), CancellationToken::new()),
            );
        }
        self.dashboard.start().await
    }

    pub async fn close_dashboard(&self) {
        self.dashboard.close().await;
    }

    /// Handles all further requests with this node, including requests on connections that are already open.
    pub fn answer_for(&self, node: ApiState) {
        self.node.send_replace(Some((MonitoringAccess::from_ref(&node), router(node))));
    }

    /// Responds to all further requests on the sockets with an error that says that the node is stopping.
    pub fn reject_requests(&self) {
        self.rejecting.cancel();
    }

    /// Stops accepting requests. New clients of the main socket wait until the daemon exits or restarts.
    pub fn stop(&self) {
        self.stopping.cancel();
    }

    /// Stops the server and briefly waits for responses in progress.
    pub async fn finish(self) {
        self.stop();
        self.serving.close();
        self.serving.wait().await;
    }
}
