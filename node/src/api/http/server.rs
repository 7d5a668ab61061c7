//! The API server. It keeps one socket open for the daemon's whole life, before and after the node joins a cluster.

use axum::Router;
use axum::extract::Request;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::connections;
use crate::api::router::router;
use crate::api::{ApiSocket, NodeHandle};

#[derive(Debug)]
pub struct Server {
    router: watch::Sender<Option<Router>>,
    stopping: CancellationToken,
    serving: JoinHandle<()>,
}

impl Server {
    /// Starts serving on the socket. Requests wait until [`answer_for`](Self::answer_for) provides a node.
    pub fn start(socket: ApiSocket) -> Self {
        let (router, current) = watch::channel(None::<Router>);
        let dispatch = move |request: Request| {
            let mut current = current.clone();
            async move {
                let router = current.wait_for(Option::is_some).await.ok().and_then(|router| router.clone());
                let Some(router) = router else { return std::future::pending().await };
                router.oneshot(request).await
            }
        };

        let stopping = CancellationToken::new();
        let limits = connections::Limits::default();
        let serving =
            connections::serve(socket, Router::new().fallback(dispatch), limits, stopping.clone().cancelled_owned());
        Self { router, stopping, serving: tokio::spawn(serving) }
    }

    /// Handles all further requests with this node, including requests on connections that are already open.
    pub fn answer_for(&self, node: NodeHandle) {
        self.router.send_replace(Some(router(node)));
    }

    /// Stops accepting requests.
    pub fn stop(&self) {
        self.stopping.cancel();
    }

    /// Stops the server and briefly waits for responses in progress.
    pub async fn finish(self) {
        self.stop();
        // If the task panicked, the panic has already been logged.
        let _ = self.serving.await;
    }
}
