//! Serves HTTPS for the services that ask for it, by running the proxy process and giving it routes and certificates.
//!
//! See `docs/internals/https.md`.

pub mod certificates;
mod outages;
mod passwords;
mod process;
mod supervisor;
mod table;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::signer::Signer;
use shoal_cluster::{NodeId, Views};
use shoal_overlay::SilentPeers;
use shoal_proxy::Credentials;
use shoal_proxy::control::Status;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use self::process::ProxyProcess;
use self::supervisor::{Request, Supervisor};
use crate::network::reconcile::AppliedViews;

/// How long a scrape of the metrics waits for the proxy.
const METRICS_WAIT_MAX: Duration = Duration::from_secs(2);
const REQUESTS_WAITING_MAX: usize = 16;
/// The directory of the control sockets in the data directory. It is created when a service first asks for HTTPS.
const DIRECTORY: &str = "https";

/// The sources from which the proxy is configured.
pub struct Sources {
    pub own: NodeId,
    pub vault: Arc<dyn Signer>,
    pub data_dir: PathBuf,
    pub views: watch::Receiver<Arc<Views>>,
    pub silent_peers: watch::Receiver<SilentPeers>,
    pub credentials: watch::Receiver<Arc<Credentials>>,
    /// Receives the views by which the proxy routes.
    pub applied: AppliedViews,
}

/// A handle to this node's HTTPS proxy. The default value belongs to a node that cannot run a proxy.
#[derive(Clone, Debug, Default)]
pub struct Https {
    requests: Option<mpsc::Sender<Request>>,
    warnings: Option<watch::Receiver<Vec<String>>>,
}

impl Https {
    /// Starts following the sources. A proxy that an earlier daemon has started is adopted or replaced.
    pub fn start(sources: Sources) -> Self {
        let (requests, received) = mpsc::channel(REQUESTS_WAITING_MAX);
        let (warning_sender, warnings) = watch::channel(Vec::new());
        shoal_sys::supervisor::spawn("https-proxy", Supervisor::new(sources, warning_sender).run(received));
        Self { requests: Some(requests), warnings: Some(warnings) }
    }

    /// Returns the reasons why this node does not serve all routes.
    pub fn warnings(&self) -> Vec<String> {
        self.warnings.as_ref().map_or_default(|warnings| warnings.borrow().clone())
    }

    /// Returns the counters of the proxy, or `None` if it is not running.
    pub async fn metrics(&self) -> Option<Status> {
        timeout(METRICS_WAIT_MAX, self.ask(Request::Metrics)).await.ok()?
    }

    /// Closes the ports, gives open requests a few seconds to finish, and ends the proxy.
    pub async fn stop(&self) {
        self.ask(Request::Stop).await;
    }

    async fn ask<T>(&self, request: fn(oneshot::Sender<T>) -> Request) -> Option<T> {
        let (sender, answer) = oneshot::channel();
        self.requests.as_ref()?.send(request(sender)).await.ok()?;
        answer.await.ok()
    }
}

/// Returns the directory of the proxy's access log and error log.
pub(crate) fn log_directory(data_dir: &Path) -> PathBuf {
    data_dir.join(DIRECTORY).join(shoal_proxy::log::DIRECTORY)
}

/// Ends the proxies of earlier daemons. A daemon that stops while it is locked has never adopted them.
pub async fn end_proxies(data_dir: &Path) {
    for (process, _) in ProxyProcess::find_all(&data_dir.join(DIRECTORY)).await {
        process.kill();
    }
}
