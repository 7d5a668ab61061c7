//! The web dashboard of shoal. It renders pages on the server and keeps them current with server-sent events.
//!
//! The dashboard has no state of its own except for unused links, its last actions, and the history of its charts and
//! problems. It reads the cluster through a [`Backend`], and makes every change through the node's ordinary API. See
//! `docs/internals/operations.md#dashboard`.

mod access;
mod actions;
mod address;
mod api;
mod assets;
mod format;
pub mod history;
mod layout;
mod live;
mod logs;
mod measurements;
mod pages;
mod server;
pub mod snapshot;
mod specs;
#[cfg(test)]
mod testing;
mod widgets;

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use shoal_cluster::ObjectId;
use shoal_cluster::intent::model::monitoring::Login;
use tokio::sync::{Mutex, Semaphore};

pub use crate::access::Invitation;
use crate::access::Links;
use crate::actions::Submissions;
use crate::history::History;
use crate::snapshot::{Inventory, Snapshot};

/// The maximum number of open tabs on one node.
const TABS_MAX: usize = 64;

/// The node that serves the dashboard. An error of type `&str` is a sentence that says why the node cannot do so.
pub trait Backend: Send + Sync {
    /// Returns a short text that identifies the cluster.
    fn cluster_id(&self) -> Result<String, &'static str>;

    /// Returns a snapshot that every role may see.
    fn snapshot(&self) -> Result<Snapshot, &'static str>;

    /// Returns a snapshot in which the errors of tasks have all details that a login may see.
    fn snapshot_for(&self, login: &Login) -> Result<Snapshot, &'static str>;

    /// Returns a stream with an item whenever the snapshot may have changed.
    fn changes(&self) -> BoxStream<'static, ()>;

    /// Returns the objects that only a few pages show. This sends no requests.
    fn inventory(&self) -> Inventory;

    /// Sends a request to the node's API with the name and the role of a login.
    fn request(&self, login: &Login, request: Request) -> BoxFuture<'static, Response>;

    fn login(&self, id: &ObjectId) -> Option<Login>;

    /// Returns `true` if a login may change the services of a stack, or with `None`, objects outside any stack.
    fn may_change(&self, login: &Login, stack: Option<&str>) -> bool;

    /// Returns `true` if the role of a login may send a `GET` request for this path to the API.
    fn may_get(&self, login: &Login, path: &str) -> bool;

    fn add_login(&self, login: Login) -> BoxFuture<'static, Result<(), String>>;

    fn remove_login(&self, login: &Login) -> BoxFuture<'static, Result<(), String>>;
}

#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The origin under which browsers reach the dashboard, such as `https://shoal.example.com`. Without it, they must
    /// use an IP address or `localhost`.
    pub origin: Option<String>,
    /// Whether every login is read-only on this node.
    pub is_read_only: bool,
}

pub struct Dashboard {
    backend: Arc<dyn Backend>,
    settings: Settings,
    links: Links,
    /// Held while a link becomes a login.
    signing_in: Mutex<()>,
    submissions: Submissions,
    history: History,
    tabs: Arc<Semaphore>,
}

impl Dashboard {
    pub fn new(backend: Box<dyn Backend>, settings: Settings, history: History) -> Arc<Self> {
        let tabs = Arc::new(Semaphore::new(TABS_MAX));
        Arc::new(Self {
            backend: backend.into(),
            settings,
            links: Links::default(),
            signing_in: Mutex::default(),
            submissions: Submissions::default(),
            history,
            tabs,
        })
    }

    pub fn router(self: Arc<Self>) -> Router {
        Router::new().fallback(server::handle).with_state(self)
    }

    /// Returns the path of a link that signs in one browser.
    pub fn create_link(&self, invitation: Invitation) -> String {
        format!("/login?token={}", self.links.create(invitation, std::time::Instant::now(), self.last_revocation()))
    }

    /// Revokes the links that have not been used yet. Storing the result revokes the links of all other managers.
    pub fn revoke_links(&self) -> Login {
        self.links.clear();
        access::new_revocation()
    }
}
