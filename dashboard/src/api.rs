//! Calls the node's API on behalf of a login, so that the dashboard has the same checks and the same audit log as any
//! other client.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use shoal_client::transport::Transport;
use shoal_client::{Client, ClientError};
use shoal_cluster::intent::model::monitoring::Login;

use crate::{Backend, Dashboard};

impl Dashboard {
    pub(crate) fn api(&self, login: &Login) -> Client {
        Client::new(Arc::new(UserTransport { backend: Arc::clone(&self.backend), login: login.clone() }))
    }
}

struct UserTransport {
    backend: Arc<dyn Backend>,
    login: Login,
}

impl Transport for UserTransport {
    fn address(&self) -> String {
        "localhost".to_owned()
    }

    fn send(&self, request: Request) -> BoxFuture<'_, Result<Response, ClientError>> {
        Box::pin(async move { Ok(self.backend.request(&self.login, request).await) })
    }
}
