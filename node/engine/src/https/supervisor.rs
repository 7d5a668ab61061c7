//! Keeps one proxy process running and up to date while any service has a route.
//!
//! The daemon opens the ports and shares the sockets with the process. When the process is replaced or has crashed,
//! new clients therefore wait in the kernel's queue instead of being refused.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, select_all};
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::network::Protocol;
use shoal_cluster::plan::https::{HTTP_PORT, HTTPS_PORT};
use shoal_proxy::control::{Command, Status};
use shoal_proxy::{Credentials, Scheme, Table};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::outages::Outages;
use super::passwords::Passwords;
use super::process::ProxyProcess;
use super::table::Tables;
use super::{DIRECTORY, Sources};
use crate::network::names::are_all_reported;
use crate::network::ports;
use crate::network::reconcile::REPORTS_WAIT_MAX;
use crate::network::silence::without_silent_nodes;

const PORTS: [(Scheme, u16); 2] = [(Scheme::Http, HTTP_PORT), (Scheme::Https, HTTPS_PORT)];
/// The delay before a failed step is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// How often the process must show that it is not hung.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two updates of the proxy, which limits the work when many tasks change.
const PAUSE: Duration = Duration::from_millis(20);
/// How long the proxy keeps its keys after it has begun to pass connections on.
const LAST_HANDSHAKES: Duration = Duration::from_millis(250);
/// How long the proxy of the previous binary keeps serving its WebSockets and downloads.
const REPLACED_LIMIT: Duration = Duration::from_hours(24);
/// How long open requests may continue after the last route was removed.
const UNUSED_LIMIT: Duration = Duration::from_secs(30);
/// How long open requests may continue when the node stops.
const STOP_LIMIT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) enum Request {
    Metrics(oneshot::Sender<Status>),
    Stop(oneshot::Sender<()>),
}

pub(super) struct Supervisor {
    sources: Sources,
    warnings: watch::Sender<Vec<String>>,
    listeners: BTreeMap<Scheme, TcpListener>,
    /// The reason why each other port is not open, and the time at which it was found.
    closed: BTreeMap<Scheme, (String, Instant)>,
    current: Option<Current>,
    /// The processes of earlier daemons that accept clients until the current process is ready.
    outdated: Vec<ProxyProcess>,
    retired: Vec<ProxyProcess>,
    /// Whether the last table made this node terminate TLS.
    terminates_tls: bool,
    tables: Tables,
    passwords: Passwords,
    outages: Outages,
    /// Whether the table will change even if the views do not.
    has_recent_outage: bool,
}

/// The process that accepts clients, and what it has been sent.
struct Current {
    process: ProxyProcess,
    credentials: Option<Arc<Credentials>>,
    /// The problems that the process has found in the credentials.
    errors: Vec<String>,
    table: Option<Table>,
    schemes: Option<Vec<Scheme>>,
}

impl Supervisor {
    pub(super) fn new(sources: Sources, warnings: watch::Sender<Vec<String>>) -> Self {
        Self {
            sources,
            warnings,
            listeners: BTreeMap::new(),
            closed: BTreeMap::new(),
            current: None,
            outdated: Vec::new(),
            retired: Vec::new(),
            terminates_tls: false,
            tables: Tables::default(),
            passwords: Passwords::default(),
            outages: Outages::default(),
            has_recent_outage: false,
        }
    }

    pub(super) async fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        let started = Instant::now();
        let mut is_informed = false;
        let mut pings = interval(PING_INTERVAL);
        pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.adopt().await;

        loop {
            // The credentials follow the views. In this order, keys are only missing if the views explain it.
            let credentials = Arc::clone(&self.sources.credentials.borrow_and_update());
            let views = Arc::clone(&self.sources.views.borrow_and_update());
            let silent = self.sources.silent_peers.borrow_and_update().clone();

            // Until the views are complete, the table of the previous daemon is better than ours would be.
            if !is_informed && views.settled {
                is_informed = started.elapsed() >= REPORTS_WAIT_MAX || are_all_reported(&views);
            }
            let is_wanted = !views.https.is_empty() && !views.removed.contains_key(&self.sources.own);
            if is_informed && is_wanted {
                self.serve(&without_silent_nodes(&views, &silent), credentials).await;
                self.report_applied(&views);
                sleep(PAUSE).await;
            } else if is_informed {
                self.close(UNUSED_LIMIT).await;
                self.report_applied(&views);
            }
            drop(views);

            let is_unfinished = self.current.is_none() || !self.closed.is_empty() || self.has_recent_outage;
            let must_retry = !is_informed || is_wanted && is_unfinished;
            tokio::select! {
                changed = self.sources.views.changed() => if changed.is_err() { return },
                Ok(()) = self.sources.silent_peers.changed() => {}
                Ok(()) = self.sources.credentials.changed() => {}
                () = sleep(RETRY), if must_retry => {}
                _ = pings.tick(), if is_wanted => drop(self.ask(&Command::Hello).await),
                () = exit_of(&mut self.current) => self.kill_current(),
                number = first_exit(&mut self.retired) => self.retired.swap_remove(number).kill(),
                Some(request) = requests.recv() => match request {
                    Request::Metrics(answer) => self.send_metrics(answer).await,
                    Request::Stop(done) => {
                        self.stop().await;
                        // The daemon may have stopped waiting.
                        let _ = done.send(());
                        return;
                    }
                },
            }
        }
    }

    /// Publishes the views that were just applied, unless an earlier process still runs with its old table.
    fn report_applied(&self, views: &Arc<Views>) {
        let is_complete = self.outdated.is_empty() && self.retired.is_empty();
        self.sources.applied.send_replace(is_complete.then(|| Arc::clone(views)));
    }

    /// Takes over the processes and the listening sockets that earlier daemons have left.
    async fn adopt(&mut self) {
        for (process, listeners) in ProxyProcess::find_all(&self.sources.data_dir.join(DIRECTORY)).await {
            for listener in listeners {
                let port = listener.local_addr().map_or_default(|address| address.port());
                if let Some((scheme, _)) = PORTS.iter().find(|(_, number)| *number == port) {
                    self.listeners.insert(*scheme, listener);
                }
            }

            if process.is_current && self.current.is_none() {
                self.current = Some(Current::new(process));
            } else {
                self.outdated.push(process);
            }
        }
    }

    async fn serve(&mut self, views: &Arc<Views>, credentials: Arc<Credentials>) {
        self.open_ports(views);
        let mut warnings: Vec<String> = self.closed.values().map(|(reason, _)| reason.clone()).collect();

        // A node gets the keys a moment after it has joined, was promoted or was labelled.
        let awaits_keys = !self.terminates_tls && credentials.certificates.is_empty();
        let mut table = self.tables.follow(&self.sources.own, views, awaits_keys);
        self.has_recent_outage = self.outages.keep_lasting(&mut table.unreachable, Instant::now());
        self.terminates_tls = table.pass_on_to.is_none();
        warnings.extend(self.passwords.add_to(&mut table, views, &self.sources));

        match self.update(table, credentials).await {
            Ok(errors) => {
                warnings.extend(errors);
                self.retire_outdated(REPLACED_LIMIT).await;
            }
            Err(error) => {
                self.kill_current();
                warnings.push(format!("the HTTPS proxy is not running on this node: {error}"));
                sleep(RETRY).await;
            }
        }

        for warning in warnings.iter().filter(|warning| !self.warnings.borrow().contains(warning)) {
            tracing::warn!("{warning}");
        }
        self.warnings.send_replace(warnings);
    }

    fn open_ports(&mut self, views: &Views) {
        for (scheme, number) in PORTS {
            let port = (Protocol::Tcp, number);
            let was_just_tried = self.closed.get(&scheme).is_some_and(|(_, at)| at.elapsed() < RETRY);

            // A service can have published the port on the other side of a partition.
            let opened = if views.ports.contains_key(&port) {
                self.listeners.remove(&scheme);
                Err("a service publishes this port; remove the published port or the shoal.https labels".to_owned())
            } else if self.listeners.contains_key(&scheme) || was_just_tried {
                continue;
            } else {
                ports::listen(number)
            };

            match opened {
                Ok(listener) => {
                    self.listeners.insert(scheme, listener);
                    self.closed.remove(&scheme);
                }
                Err(reason) => {
                    let warning = format!("port {number} of the HTTPS proxy is not open on this node: {reason}");
                    self.closed.insert(scheme, (warning, Instant::now()));
                }
            }
        }
    }

    /// Starts a process if there is none, and sends it what has changed. Returns the problems with the credentials.
    async fn update(&mut self, table: Table, credentials: Arc<Credentials>) -> io::Result<Vec<String>> {
        let current = match &mut self.current {
            Some(current) => current,
            none => {
                let process = ProxyProcess::start(&self.sources.data_dir.join(DIRECTORY)).await?;
                tracing::info!("started the HTTPS proxy");
                none.insert(Current::new(process))
            }
        };

        // A node that loses its keys needs them until it passes connections on, and its last handshakes have ended.
        if table.pass_on_to.is_some() && current.table.as_ref().is_some_and(|sent| sent.pass_on_to.is_none()) {
            current.process.send(&Command::Table(table.clone()), &[]).await?;
            current.table = Some(table.clone());
            sleep(LAST_HANDSHAKES).await;
        }

        if !current.credentials.as_ref().is_some_and(|sent| Arc::ptr_eq(sent, &credentials)) {
            let command = Command::Credentials(Credentials::clone(&credentials));
            current.errors = current.process.send(&command, &[]).await?.errors;
            current.credentials = Some(credentials);
        }
        if current.table.as_ref() != Some(&table) {
            current.process.send(&Command::Table(table.clone()), &[]).await?;
            current.table = Some(table);
        }

        let (schemes, listeners): (Vec<Scheme>, Vec<&TcpListener>) = self.listeners.iter().unzip();
        if current.schemes.as_ref() != Some(&schemes) {
            current.process.send(&Command::Listen(schemes.clone()), &listeners).await?;
            current.schemes = Some(schemes);
        }
        Ok(current.errors.clone())
    }

    async fn send_metrics(&mut self, answer: oneshot::Sender<Status>) {
        if let Some(status) = self.ask(&Command::Metrics).await {
            // The scrape may have stopped waiting.
            let _ = answer.send(status);
        }
    }

    /// Sends a command to the current process, and kills the process if it does not answer.
    async fn ask(&mut self, command: &Command) -> Option<Status> {
        let answered = self.current.as_mut()?.process.send(command, &[]).await;
        if let Err(error) = &answered {
            tracing::warn!(%error, "the HTTPS proxy does not respond; restarting it");
            self.kill_current();
        }
        answered.ok()
    }

    fn kill_current(&mut self) {
        if let Some(current) = self.current.take() {
            current.process.kill();
        }
    }

    async fn retire_outdated(&mut self, limit: Duration) {
        join_all(self.outdated.iter_mut().map(|process| process.retire(limit))).await;
        self.retired.append(&mut self.outdated);
    }

    /// Closes the ports, and makes all processes exit within `limit`.
    async fn close(&mut self, limit: Duration) {
        self.listeners.clear();
        self.closed.clear();
        self.warnings.send_replace(Vec::new());

        self.outdated.extend(self.current.take().map(|current| current.process));
        if !self.outdated.is_empty() {
            self.outdated.append(&mut self.retired);
            self.retire_outdated(limit).await;
        }
    }

    async fn stop(&mut self) {
        self.outdated.append(&mut self.retired);
        let finish = async {
            self.close(STOP_LIMIT).await;
            join_all(self.retired.iter_mut().map(ProxyProcess::exited)).await;
        };

        // The processes that remain after the limit are killed.
        let _ = timeout(STOP_LIMIT, finish).await;
        for process in self.outdated.iter().chain(&self.retired) {
            process.kill();
        }
    }
}

impl Current {
    fn new(process: ProxyProcess) -> Self {
        Self { process, credentials: None, errors: Vec::new(), table: None, schemes: None }
    }
}

async fn exit_of(current: &mut Option<Current>) {
    match current {
        Some(current) => current.process.exited().await,
        None => pending().await,
    }
}

/// Waits until one of the processes has exited, and returns its index.
async fn first_exit(processes: &mut [ProxyProcess]) -> usize {
    if processes.is_empty() {
        return pending().await;
    }
    select_all(processes.iter_mut().map(|process| Box::pin(process.exited()))).await.1
}
