//! The server: answers at one socket for a daemon's whole life, first for the node that waits, then for the member.

use axum::Router;
use axum::extract::Request;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::connections;
use crate::api::router::router;
use crate::api::{ApiSocket, NodeHandle};

/// The server of the API.
#[derive(Debug)]
pub struct Server {
    router: watch::Sender<Option<Router>>,
    stopping: CancellationToken,
    serving: JoinHandle<()>,
}

impl Server {
    /// Takes the socket. Requests wait until there is a node to [answer for](Self::answer_for).
    pub fn start(socket: ApiSocket) -> Self {
        let (router, present) = watch::channel(None::<Router>);
        let dispatch = move |request: Request| {
            let mut present = present.clone();
            async move {
                let router = present.wait_for(Option::is_some).await.ok().and_then(|router| router.clone());
                let Some(router) = router else { return std::future::pending().await };
                router.oneshot(request).await
            }
        };
        let (stopping, limits) = (CancellationToken::new(), connections::Limits::default());
        let serving =
            connections::serve(socket, Router::new().fallback(dispatch), limits, stopping.clone().cancelled_owned());
        Self { router, stopping, serving: tokio::spawn(serving) }
    }

    /// Answers for this node from now on, on open connections too.
    pub fn answer_for(&self, node: NodeHandle) {
        self.router.send_replace(Some(router(node)));
    }

    /// Takes no more requests.
    pub fn stop(&self) {
        self.stopping.cancel();
    }

    /// Stops, and gives answers that are under way a moment to end.
    pub async fn finish(self) {
        self.stop();
        // A panic in an answer was logged where it happened.
        let _ = self.serving.await;
    }
}
