//! Runs the dashboard on a TCP port, and handles `/shoal/dashboard`, which creates its links.

mod backend;
mod inventory;
mod problem_recorder;
mod recorder;
mod snapshot;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::Context;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::{Extension, Json};
use reqwest::Url;
use shoal_api::dashboard::{Link, NewLink};
use shoal_api::status::Stored;
use shoal_cluster::intent::model::access::{AccessRole, Grant};
use shoal_cluster::{Command, MonitoringCommand, ObjectId, Views};
use shoal_dashboard::history::History;
use shoal_dashboard::{Dashboard, Invitation, Settings};
use shoal_operations::access::valid_grant;
use shoal_operations::cluster::{ClusterAccess, current_user};
use shoal_sys::supervisor;
use tokio::net::TcpListener;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::access::{denied, require_admin};
use crate::http::body::Parsed;
use crate::http::credential::Credential;
use crate::http::current::CurrentNode;
use crate::http::error::{ApiError, abbreviate};
use crate::http::tcp;
use crate::shoal::{port_forward, status};
use backend::NodeBackend;

/// The port on the loopback address. If it is in use, the kernel chooses another port.
const DEFAULT_PORT: u16 = 7980;
const VALID_DEFAULT: Duration = Duration::from_hours(12);
const VALID_MAX: Duration = Duration::from_hours(90 * 24);

/// The flags of `shoal up` that concern the dashboard.
#[derive(Clone, Debug)]
pub struct DashboardConfig {
    /// `None` opens a port on the loopback address when the first link is created.
    pub listen: Option<SocketAddr>,
    /// The origin under which browsers reach the dashboard, such as `https://shoal.example.com`.
    pub url: Option<String>,
    pub is_read_only: bool,
    pub data_dir: PathBuf,
}

pub(crate) struct DashboardServer {
    config: DashboardConfig,
    node: CurrentNode,
    history: History,
    dashboard: Arc<Dashboard>,
    address: OnceCell<SocketAddr>,
    closing: CancellationToken,
    server: TaskTracker,
}

impl DashboardServer {
    pub(crate) fn new(config: DashboardConfig, node: CurrentNode) -> Arc<Self> {
        let settings = Settings { origin: config.url.clone(), is_read_only: config.is_read_only };
        let history = History::new(config.data_dir.join("charts"));
        let dashboard = Dashboard::new(Box::new(NodeBackend(node.clone())), settings, history.clone());
        Arc::new(Self {
            config,
            node,
            history,
            dashboard,
            address: OnceCell::new(),
            closing: CancellationToken::new(),
            server: TaskTracker::new(),
        })
    }

    /// Starts to record the history. Opens the port if it is configured, or if the previous daemon had opened it.
    pub(crate) async fn start(&self) -> anyhow::Result<()> {
        supervisor::spawn("dashboard-usage", recorder::run(NodeBackend(self.node.clone()), self.history.clone()));
        let problems = problem_recorder::run(NodeBackend(self.node.clone()), self.history.clone());
        supervisor::spawn("dashboard-problems", problems);

        if let Some(address) = self.config.listen {
            self.listen().await.with_context(|| {
                format!("cannot serve the dashboard on {address}: free the address or change --dashboard-listen")
            })?;
        } else if self.last_port().is_some()
            && let Err(error) = self.listen().await
        {
            tracing::warn!(%error, "cannot serve the dashboard");
        }
        Ok(())
    }

    /// Closes the port and the connections of all browsers.
    pub(crate) async fn close(&self) {
        self.closing.cancel();
        self.server.close();
        self.server.wait().await;
    }

    async fn listen(&self) -> io::Result<SocketAddr> {
        let open = || async {
            let listener = match self.config.listen {
                Some(address) => TcpListener::bind(address).await?,
                None => self.bind_loopback().await?,
            };

            let address = listener.local_addr()?;
            self.server.spawn(supervisor::supervised(
                "dashboard",
                tcp::serve(listener, Arc::clone(&self.dashboard).router(), self.closing.clone()),
            ));
            Ok(address)
        };
        self.address.get_or_try_init(open).await.copied()
    }

    async fn bind_loopback(&self) -> io::Result<TcpListener> {
        let listener = match TcpListener::bind((Ipv4Addr::LOCALHOST, self.last_port().unwrap_or(DEFAULT_PORT))).await {
            Ok(listener) => listener,
            Err(_) => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?,
        };

        // If the disk is full, open pages merely do not reconnect after a restart.
        let _ = fs::write(self.port_file(), listener.local_addr()?.port().to_string());
        Ok(listener)
    }

    fn last_port(&self) -> Option<u16> {
        fs::read_to_string(self.port_file()).ok()?.parse().ok()
    }

    fn port_file(&self) -> PathBuf {
        self.config.data_dir.join("dashboard-port")
    }
}

/// `POST /shoal/dashboard`
pub(crate) async fn create_link(
    State(cluster): State<ClusterAccess>,
    Extension(server): Extension<Arc<DashboardServer>>,
    credential: Option<Extension<Credential>>,
    Parsed(request): Parsed<NewLink>,
) -> Result<Json<Link>, ApiError> {
    cluster.check_manager()?;
    let own = credential.and_then(|Extension(credential)| credential.grant());
    let grant = grant_of_link(&cluster.views(), own, request.grant.as_deref())?;

    let valid = request.valid_ms.map_or(VALID_DEFAULT, Duration::from_millis);
    if valid.is_zero() || valid > VALID_MAX {
        return Err(ApiError::BadRequest("the TTL must be greater than 0s and at most 2160h".to_owned()));
    }

    let address = server.listen().await.map_err(|error| ApiError::internal(&error))?;
    let origin = server.config.url.clone().unwrap_or_else(|| {
        let advertised = status::advertised(&cluster.views(), &cluster.about).parse::<SocketAddr>();
        let ip = advertised.ok().filter(|_| address.ip().is_unspecified()).unwrap_or(address).ip();
        format!("http://{}", SocketAddr::new(ip, address.port()))
    });

    let name = grant.as_ref().map(|grant| grant.name.to_string());
    let has_read_role = grant.as_ref().is_some_and(|grant| grant.role == AccessRole::Read);
    let is_read_only = request.read_only || server.config.is_read_only || has_read_role;
    let user = name.clone().or_else(current_user).unwrap_or_default();

    let invitation = Invitation { user, grant: grant.map(|grant| grant.id), is_read_only, valid };
    let url = format!("{origin}{}", server.dashboard.create_link(invitation));
    Ok(Json(Link { url, address, read_only: is_read_only, grant: name }))
}

/// Returns the requested grant, or else the caller's own grant. Users of the main socket have none.
fn grant_of_link(views: &Views, own: Option<ObjectId>, requested: Option<&str>) -> Result<Option<Grant>, ApiError> {
    let id = match requested {
        Some(name) => {
            let named = views.monitoring.grants.iter().filter(|grant| grant.name.as_str() == name);
            let Some(grant) = named.min_by_key(|grant| grant.role) else {
                let name = abbreviate(name);
                return Err(ApiError::NotFound(format!(
                    "access grant {name} not found: create it with `shoal access add {name} --role read`"
                )));
            };
            Some(grant.id)
        }
        None => own,
    };
    if id.is_none() || id != own {
        require_admin("create this sign-in link")?;
    }

    let Some(id) = id else { return Ok(None) };
    let grant = valid_grant(views, &id).ok_or_else(|| denied("this access has expired: see `shoal access ls`"))?;
    Ok(Some(grant.clone()))
}

/// `GET /shoal/dashboard/port-forward`: connects the client to the dashboard, which still requires a login.
pub(crate) async fn connect(
    State(cluster): State<ClusterAccess>,
    Extension(server): Extension<Arc<DashboardServer>>,
    mut request: Request,
) -> Result<Response, ApiError> {
    cluster.check_manager()?;
    let upgrade = port_forward::require_upgrade(&mut request)?;

    // Linux connects an unspecified address to the local host.
    let address = server.listen().await.map_err(|error| ApiError::internal(&error))?;
    let stream = port_forward::dial(address).await.map_err(|error| ApiError::internal(&error))?;
    Ok(port_forward::forward(upgrade, stream))
}

/// `DELETE /shoal/dashboard`: signs out all browsers, and revokes the unused links of all managers.
pub(crate) async fn sign_out_all(
    State(cluster): State<ClusterAccess>,
    Extension(server): Extension<Arc<DashboardServer>>,
) -> Result<Json<Stored>, ApiError> {
    let revocation = server.dashboard.revoke_links();
    cluster.apply(Command::Monitoring(MonitoringCommand::RemoveLogins(None))).await?;
    Ok(Json(cluster.apply(Command::Monitoring(MonitoringCommand::AddLogin(revocation))).await?.into()))
}

/// Parses the value of `--dashboard-url` into an origin.
pub fn parse_url(text: &str) -> Result<String, &'static str> {
    let is_origin = |url: &Url| matches!(url.scheme(), "http" | "https") && url.path() == "/" && url.query().is_none();
    let url = Url::parse(text).ok().filter(is_origin);
    let url = url.ok_or("expected a URL without a path, such as https://shoal.example.com")?;
    Ok(url.origin().ascii_serialization())
}

#[cfg(test)]
mod tests {
    use shoal_engine::testing::cluster::views;

    use super::*;

    #[test]
    fn unknown_grant_names_the_command_that_creates_it() {
        let error = grant_of_link(&views(), None, Some("support")).unwrap_err();
        assert!(error.to_string().contains("`shoal access add support --role read`"), "{error}");
    }
}
