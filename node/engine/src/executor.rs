//! The executor runs containers for the core's [`TaskCommand`]s and reports their progress as [`TaskEvent`]s.
//!
//! Each task has one supervisor for its whole life. Commands are idempotent.

mod anonymous;
pub(crate) mod debug;
pub mod drain;
pub mod early_stop;
mod end;
mod files;
pub mod health;
mod history;
pub mod homes;
mod labels;
pub mod lifecycle;
mod listening;
pub mod logs;
pub(crate) mod one_off;
mod options;
mod plugins;
mod prepare;
pub mod render;
mod retry;
pub mod settings;
pub mod socket;
mod spec;
pub mod stop_delay;
pub mod symptoms;
pub mod template;
pub mod usage;
mod volumes;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use oci_spec::image::ImageConfiguration;
use parking_lot::Mutex;
use shoal_cluster::limits::TASKS_PER_NODE_MAX;
use shoal_cluster::reports::condition::NodeCondition;
use shoal_cluster::reports::listening::Listeners;
use shoal_cluster::reports::task::{End, TaskState};
use shoal_cluster::signer::Signer;
use shoal_cluster::{NodeId, TaskCommand, TaskEvent, TaskId, TaskOrder, Views};
use shoal_containers::{ContainerState, ContainerStatus, FailureKind, Runtime, RuntimeError, StartError};
use shoal_dns::DnsServer;
use shoal_overlay::Overlay;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{Instrument, Span, debug};

use self::early_stop::ConfirmFn;
use self::end::{is_exit_known, supervise};
use self::files::TaskFiles;
use self::health::HealthStates;
use self::lifecycle::{Lifecycle, Step};
use self::listening::Observer;
pub use self::options::{check, host_paths};
use self::retry::retry;
use self::symptoms::TaskSymptoms;
use crate::container::cdi::Cdi;
use crate::container::logs::{Forwarders, LogOptions};
use shoal_sys::error_chain::chain;

use crate::images::Images;
use crate::log_archive::LogArchive;
use crate::volumes::Volumes;

/// The container label that stores the container's [`TaskOrder`] as JSON.
pub(crate) const ORDER_LABEL: &str = "shoal.order";

/// The runtime's state directory, relative to the node's data directory.
pub const CONTAINERS: &str = "containers";

/// A task that waits this long for its firewall rules is logged.
const RULES_DUE: Duration = Duration::from_secs(3);

/// The components and settings that [`Executor::new`] needs.
pub struct Parts {
    pub node: NodeId,
    /// The node's name, used in the environment and templates of tasks.
    pub node_name: String,
    /// If `true`, resource limits that this host cannot enforce are ignored. Otherwise they make the task fail.
    pub limits_where_possible: bool,
    pub cdi: Cdi,
    pub runtime: Runtime,
    pub overlay: Arc<Overlay>,
    pub images: Arc<Images>,
    pub dns: Arc<DnsServer>,
    pub volumes: Arc<Volumes>,
    pub health: Arc<HealthStates>,
    pub log_archive: Arc<LogArchive>,
    /// Decrypts secrets and configs.
    pub vault: Arc<dyn Signer>,
    /// The lease file. The containers of fenced services stop when the daemon no longer renews it.
    pub lease: PathBuf,
    /// The directory from which secrets and configs are mounted.
    pub files: PathBuf,
    /// The path of this node's API socket.
    pub socket: PathBuf,
    pub views: watch::Receiver<Arc<Views>>,
    pub events: mpsc::UnboundedSender<TaskEvent>,
    pub lifecycle: Lifecycle,
    /// The ports on which each task listens.
    pub listening: watch::Sender<BTreeMap<TaskId, Listeners>>,
}

/// The state that all task supervisors share. [`Parts`] describes most fields.
pub struct Executor {
    node: NodeId,
    node_name: String,
    limits_where_possible: bool,
    cdi: Cdi,
    pub(crate) runtime: Runtime,
    overlay: Arc<Overlay>,
    images: Arc<Images>,
    dns: Arc<DnsServer>,
    pub(crate) volumes: Arc<Volumes>,
    health: Arc<HealthStates>,
    log_archive: Arc<LogArchive>,
    vault: Arc<dyn Signer>,
    lease: PathBuf,
    files: PathBuf,
    socket: PathBuf,
    views: watch::Receiver<Arc<Views>>,
    events: mpsc::UnboundedSender<TaskEvent>,
    pub(crate) lifecycle: Lifecycle,
    listening: watch::Sender<BTreeMap<TaskId, Listeners>>,
    symptoms: TaskSymptoms,
    /// The tasks that wait for the disk of a host path.
    missing_disks: Mutex<BTreeMap<TaskId, NodeCondition>>,
    /// The parent cgroup of this node's tasks.
    cgroup_parent: String,
    /// Cancelled when the node shuts down. This stops all tasks and prevents new tasks from starting.
    stopping: CancellationToken,
    /// Cancelled once the tasks of the previous daemon are adopted and its leftovers are removed.
    recovered: CancellationToken,
    supervisors: TaskTracker,
    forwarders: Forwarders,
}

impl Executor {
    /// Creates an executor. It does nothing until it is passed to [`run`].
    pub fn new(parts: Parts) -> Arc<Self> {
        Arc::new(Self {
            node: parts.node,
            node_name: parts.node_name,
            limits_where_possible: parts.limits_where_possible,
            cdi: parts.cdi,
            runtime: parts.runtime,
            overlay: parts.overlay,
            images: parts.images,
            dns: parts.dns,
            volumes: parts.volumes,
            health: parts.health,
            log_archive: parts.log_archive,
            vault: parts.vault,
            lease: parts.lease,
            files: parts.files,
            socket: parts.socket,
            views: parts.views,
            events: parts.events,
            lifecycle: parts.lifecycle,
            listening: parts.listening,
            symptoms: TaskSymptoms::default(),
            missing_disks: Mutex::default(),
            cgroup_parent: format!("shoal/{}", parts.node),
            stopping: CancellationToken::new(),
            recovered: CancellationToken::new(),
            supervisors: TaskTracker::new(),
            forwarders: Forwarders::default(),
        })
    }

    /// Returns a condition for each disk that is not mounted, and for which a task waits.
    pub(crate) fn missing_disks(&self) -> Vec<NodeCondition> {
        self.missing_disks.lock().values().cloned().collect()
    }

    pub fn symptoms(&self) -> TaskSymptoms {
        self.symptoms.clone()
    }

    /// Reports all tasks as stopping, so that they leave load balancing. The caller must then call [`stop_all`].
    pub fn announce_shutdown(&self) {
        self.emit(TaskEvent::ShuttingDown);
    }

    /// Returns the longest stop grace period of the tasks that have not exited.
    pub fn longest_grace(&self) -> Duration {
        let containers = self.runtime.list();
        let live = containers.iter().filter(|container| !matches!(container.state, ContainerState::Exited(_)));
        live.map(|container| stop_settings(container).1).max().unwrap_or_default()
    }

    /// Runs work for a task in the background. A shutdown waits for it.
    fn spawn(&self, task: impl Display, work: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.supervisors.track_future(work.instrument(span(task))));
    }

    /// Sends an event to the core. During shutdown the core may already be gone, and the event is dropped.
    fn emit(&self, event: TaskEvent) {
        let _ = self.events.send(event);
    }

    /// Returns the values for a task's templates that come from this node and from the current service.
    fn template_context<'a>(&'a self, views: &'a Views, order: &TaskOrder) -> template::Context<'a> {
        let service = views.service(&order.service);
        template::Context { node: self.node, node_name: &self.node_name, service }
    }
}

fn span(task: impl Display) -> Span {
    tracing::debug_span!("task", id = %task)
}

/// Reads the task order from a container's labels.
fn order_of(container: &ContainerStatus) -> Option<TaskOrder> {
    container.labels.get(ORDER_LABEL).and_then(|text| serde_json::from_str(text).ok())
}

/// Returns the stop signal and the stop grace period of a container's service.
pub(crate) fn stop_settings(container: &ContainerStatus) -> (i32, Duration) {
    let default = (nix::sys::signal::Signal::SIGTERM as i32, Duration::from_secs(10));
    order_of(container)
        .map_or(default, |order| (spec::stop_signal(&order), Duration::from_millis(order.spec.stop_grace_ms)))
}

/// Executes commands until the channel is closed.
pub async fn run(executor: Arc<Executor>, mut commands: mpsc::UnboundedReceiver<TaskCommand>, confirm: ConfirmFn) {
    let mut stops: HashMap<TaskId, CancellationToken> = recover(&executor).await;
    executor.recovered.cancel();

    while let Some(command) = commands.recv().await {
        match command {
            TaskCommand::Start(_) | TaskCommand::Prepare(_) if executor.stopping.is_cancelled() => {}
            TaskCommand::Start(order) => {
                if let Entry::Vacant(vacant) = stops.entry(order.id) {
                    let stop = vacant.insert(executor.stopping.child_token()).clone();
                    executor.spawn(order.id, run_task(Arc::clone(&executor), order, stop));
                }
            }
            TaskCommand::Prepare(order) => {
                if let Entry::Vacant(vacant) = stops.entry(order.id) {
                    let stop = vacant.insert(executor.stopping.child_token()).clone();
                    executor.spawn(order.id, prepare::run(Arc::clone(&executor), order, stop));
                }
            }
            TaskCommand::Stop(id) | TaskCommand::Drain(id) if !stops.contains_key(&id) => {
                executor.emit(TaskEvent::Ended { id, exit_code: None, error: String::new() });
            }
            TaskCommand::Drain(id) => {
                debug!(parent: &span(id), "draining the task before it stops");
                let delay = wait_for_clients(Arc::clone(&executor), id, Arc::clone(&confirm));
                stop_after(&executor, id, stops[&id].clone(), delay, drain::LIMIT_MAX);
            }
            TaskCommand::Stop(id) => {
                let is_running =
                    matches!(executor.runtime.state(&id.to_string()), Some((ContainerState::Running { .. }, _)));
                let delay = stop_delay::of_last_task(&executor.views.borrow(), &id);
                debug!(parent: &span(id), ?delay, "stopping the task");
                if delay.is_zero() || !is_running {
                    stops[&id].cancel();
                } else {
                    stop_after(&executor, id, stops[&id].clone(), tokio::time::sleep(delay), drain::LAST_TASK_LIMIT);
                }
            }
            TaskCommand::Remove(id) => {
                stops.remove(&id);
                let removing = Arc::clone(&executor);
                executor.spawn(id, async move {
                    // `retry` has already logged any error.
                    let _ = retry("remove", &id.to_string(), &removing.stopping, || remove(&removing, id)).await;
                });
            }
        }
    }
}

/// Waits for a task's stop delay, or until nothing uses the task.
async fn wait_for_clients(executor: Arc<Executor>, id: TaskId, confirm: ConfirmFn) {
    tokio::select! {
        () = stop_delay::wait(executor.views.clone(), id) => {}
        true = early_stop::becomes_unused(&executor, id, confirm) => {}
    }
}

/// Cancels `stop` when `delay` has completed and the task's HTTPS requests have ended or exceeded `drain_limit`.
///
/// This does not hold up a shutdown, which cancels the token earlier.
fn stop_after(
    executor: &Arc<Executor>,
    id: TaskId,
    stop: CancellationToken,
    delay: impl Future<Output = ()> + Send + 'static,
    drain_limit: Duration,
) {
    let draining = Arc::clone(executor);
    let drained = async move {
        delay.await;
        drain::wait(&draining, id, drain_limit).await;
    };

    executor.spawn(id, async move {
        tokio::select! {
            () = drained => stop.cancel(),
            () = stop.cancelled() => {}
        }
    });
}

/// Recovers the containers that the previous daemon left behind, and returns their stop tokens.
///
/// Running containers are adopted, exits that were not reported yet are reported, and other finished tasks return
/// to the history of their slots. Containers that never started are removed.
async fn recover(executor: &Arc<Executor>) -> HashMap<TaskId, CancellationToken> {
    // With a second list, a task that exits in between would never release its anonymous volumes.
    let containers = executor.runtime.list();
    // This comes first, because removing a task of an earlier release also removes its anonymous volumes.
    anonymous::recover(executor, &containers).await;

    let mut already_stopping = BTreeSet::new();
    let mut orders = Vec::new();
    let mut finished = Vec::new();
    for container in containers {
        match (&container.state, order_of(&container)) {
            (ContainerState::Running { pid }, Some(order)) => {
                if container.exit_acknowledged {
                    already_stopping.insert(order.id);
                }
                orders.push((order, Some(*pid)));
            }
            (ContainerState::Exited(exit), Some(order)) if !container.exit_acknowledged && is_exit_known(exit) => {
                let completion = history::past_completion(&executor.views.borrow(), &order, exit);
                match completion {
                    Some(outcome) => finished.push((order, outcome)),
                    None => orders.push((order, None)),
                }
            }
            (ContainerState::Exited(exit), Some(order)) => {
                finished.push((order, history::outcome(executor, &container, exit)));
            }
            _ => discard(executor, container.id),
        }
    }

    finished.sort_by_key(|(order, outcome)| (outcome.since_ms, order.id));
    for (order, outcome) in &finished {
        logs::archive(executor, order, outcome.clone()).await;
    }

    // The history must leave room in the node's report for the other tasks.
    let surplus = finished.len().saturating_sub(TASKS_PER_NODE_MAX.saturating_sub(orders.len()));
    for (order, _) in finished.drain(..surplus) {
        discard(executor, order.id.to_string());
    }

    for order in orders.iter().map(|(order, _)| order).chain(finished.iter().map(|(order, _)| order)) {
        forward_log(executor, order);
    }

    let mut ids: Vec<TaskId> = orders.iter().map(|(order, _)| order.id).collect();
    ids.extend(finished.iter().map(|(order, _)| order.id));
    executor.emit(TaskEvent::History(finished));

    executor.volumes.retain_of_tasks(&ids);
    executor.health.retain(&ids);
    let running: Vec<&TaskOrder> = orders.iter().filter(|(_, pid)| pid.is_some()).map(|(order, _)| order).collect();
    files::clean(&executor.files, &running);
    // The Unmount calls continue in the background, so that a plugin cannot delay the start of the node.
    drop(executor.volumes.plugins.release(|task| running.iter().all(|order| order.id != *task)));

    let keep: BTreeSet<String> = orders.iter().map(|(order, _)| order.id.to_string()).collect();
    if let Err(error) = executor.overlay.retain(keep).await {
        tracing::warn!(error = chain(&error), "cannot remove the network links of old tasks");
    }

    for (order, pid) in &orders {
        let Some(pid) = *pid else { continue };
        tracing::info!(task = %order.id, service = %order.service_name, slot = order.slot, "adopted a running task");
        if let Err(error) = attach(executor, order, pid).await {
            tracing::warn!(task = %order.id, error = chain(&error), "cannot repair the network link of a task");
        }
        register_dns_clients(executor, order);
    }

    let exited = orders.iter().filter(|(_, pid)| pid.is_none());
    executor.emit(TaskEvent::AlreadyExited(exited.map(|(order, _)| order.id).collect()));

    let orders: Vec<TaskOrder> = orders.into_iter().map(|(order, _)| order).collect();
    let observers = futures::future::join_all(orders.iter().map(|order| Observer::start(executor, order))).await;
    let state = |order: &TaskOrder| {
        if already_stopping.contains(&order.id) {
            TaskState::Stopping
        } else if has_become_healthy(executor, order) {
            TaskState::Running
        } else {
            TaskState::Starting
        }
    };
    // This must precede all changes of state, because the agent stops tasks that it does not know.
    executor.emit(TaskEvent::Recovered(orders.iter().map(|order| (order.clone(), state(order))).collect()));
    for order in &orders {
        anonymous::announce(executor, order.id);
    }

    let mut stops = HashMap::new();
    for (order, observer) in orders.into_iter().zip(observers) {
        let stop = executor.stopping.child_token();
        if already_stopping.contains(&order.id) {
            stop.cancel();
        }
        stops.insert(order.id, stop.clone());

        let adopting = Arc::clone(executor);
        executor.spawn(order.id, async move {
            let _held = adopting.images.hold(&order.spec.image);
            let renewing = async {
                socket::renew(&adopting, &order).await;
                std::future::pending().await
            };
            tokio::select! {
                () = supervise(&adopting, &order, observer, &stop) => {}
                () = renewing => {}
            }
        });
    }

    stops
}

/// Removes a container that belongs to no task, in the background.
fn discard(executor: &Arc<Executor>, id: String) {
    let removing = Arc::clone(executor);
    executor.spawn(id.clone(), async move {
        let _ = retry("remove", &id, &removing.stopping, || removing.runtime.remove(&id)).await;
    });
}

/// Starts a task and supervises it until it exits.
async fn run_task(executor: Arc<Executor>, mut order: TaskOrder, stop: CancellationToken) {
    debug!(service = %order.service_name, slot = order.slot, revision = order.revision, "starting the task");
    // Protect the image from pruning while the task runs, even if its service is updated or removed.
    let _held = executor.images.hold(&order.spec.image);
    let started = tokio::select! {
        started = create_and_start(&executor, &mut order) => started,
        () = stop.cancelled() => Err((None, String::new())),
    };

    match started {
        Ok(()) => {
            debug!("started the container");
            forward_log(&executor, &order);
            let observer = Observer::start(&executor, &order).await;
            if order.spec.health.is_none() {
                executor.emit(TaskEvent::Running(order.id));
            }
            let state = if order.spec.health.is_none() { TaskState::Running } else { TaskState::Starting };
            executor.lifecycle.record(order.id, Step::Started(state));
            supervise(&executor, &order, observer, &stop).await;
        }
        Err((exit_code, error)) => {
            debug!(exit_code, error, is_cancelled = stop.is_cancelled(), "the task did not start");
            forget_dns_clients(&executor, &order);

            let key = order.id.to_string();
            let is_alive = || {
                executor.runtime.status(&key).is_some_and(|status| !matches!(status.state, ContainerState::Exited(_)))
            };
            // Only retry while the container is alive. The remains of an exited container are removed with its task.
            let kill = || async {
                remove(&executor, order.id).await.or_else(|error| if is_alive() { Err(error) } else { Ok(()) })
            };
            let _ = retry("stop", &key, &executor.stopping, kill).await;
            plugins::unmount(&executor, order.id).await;
            if !is_alive() {
                anonymous::close(&executor, &order).await;
            }

            logs::archive_exit(&executor, &order, stop.is_cancelled(), End::NeverStarted, exit_code, &error).await;

            // A start that was cancelled says nothing about the host or the revision.
            if stop.is_cancelled() {
                executor.emit(TaskEvent::Ended { id: order.id, exit_code, error });
            } else {
                executor.emit(TaskEvent::StartFailed { id: order.id, exit_code, error });
            }
        }
    }
}

/// Fetches the image, creates the container, attaches it to the overlay and starts it.
///
/// The error contains the exit code, if there is one, and a message.
async fn create_and_start(executor: &Executor, order: &mut TaskOrder) -> Result<(), (Option<i32>, String)> {
    let without_code = |error: &dyn std::error::Error| (None, chain(error));
    let key = order.id.to_string();
    let wanted = &order.spec.image;
    let (image, layers) = executor
        .images
        .ensure(&wanted.reference, wanted.digest.as_deref())
        .await
        .map_err(|error| without_code(&error))?;

    debug!(image = wanted.reference, digest = %image.digest, "the image is ready");
    executor.emit(TaskEvent::Starting(order.id));
    let unexpanded = order.spec.container.clone();
    expand_templates(executor, order).map_err(|error| (None, error))?;
    homes::wait_for_mounts(executor, order, &unexpanded).await.map_err(|error| (None, error))?;
    let settings = spec::resolve(executor, order, &image, &layers).map_err(|error| (None, error))?;
    register_dns_clients(executor, order);
    let dns = executor.views.borrow().routes.own.node();

    anonymous::keep_nested(executor, order);
    let of_slot = anonymous::mounts(&executor.views.borrow(), order);
    volumes::create(executor, order, &of_slot).await.map_err(|error| (None, error))?;
    anonymous::announce(executor, order.id);
    // The files must stay mounted until the container has bind-mounted them.
    let _files = TaskFiles::create(executor, order).await.map_err(|error| (None, error))?;

    let mut spec = spec::container(executor, order, &settings, layers, dns, &of_slot).map_err(|error| (None, error))?;
    plugins::mount(executor, order, &mut spec).await.map_err(|error| (None, error))?;
    executor.cdi.inject(&settings.host, &mut spec).await.map_err(|error| (None, error))?;
    let label = serde_json::to_string(order).map_err(|error| without_code(&error))?;
    spec.labels.insert(ORDER_LABEL.to_owned(), label);

    debug!(mounts = spec.mounts.len(), "the volumes, secrets and configs are ready");
    let failed = |error: StartError| (Some(error.exit_code()), chain(&error) + &platform_hint(&error, &image.config));
    // A task must not start writing to a volume while a snapshot of the volume is taken.
    let _starting = executor.volumes.gates.enter(&executor.volumes.gates_of(&spec.mounts)).await;
    let created = executor.runtime.create(&spec).await.map_err(failed)?;
    executor.lifecycle.record(order.id, Step::Created);
    // The runtime has filled the new volumes, and the task's command has not run yet.
    anonymous::seal(executor, &of_slot).await.map_err(|error| (None, error))?;
    debug!(pid = created.pid, addresses = ?order.addresses, "created the container; connecting its network");
    attach(executor, order, created.pid).await.map_err(|error| without_code(&error))?;
    wait_for_rules(executor, order).await;
    executor.runtime.start(&key).await.map_err(failed)
}

/// Starts to forward the log of a task's container, if its log driver has a server.
fn forward_log(executor: &Executor, order: &TaskOrder) {
    if let Ok(options) = LogOptions::parse(&order.spec.container) {
        executor.forwarders.start_once(&executor.runtime, &order.id.to_string(), options);
    }
}

/// Connects a container to the overlay, unless it uses the host network.
async fn attach(executor: &Executor, order: &TaskOrder, pid: i32) -> Result<(), shoal_overlay::OverlayError> {
    if !order.spec.container.host_network {
        executor.overlay.attach(&order.id.to_string(), pid, order.addresses).await?;
    }
    Ok(())
}

/// Waits until the firewall rules isolate a task. They are usually in force before its container has been created.
async fn wait_for_rules(executor: &Executor, order: &TaskOrder) {
    if tokio::time::timeout(RULES_DUE, executor.overlay.covers(&order.id)).await.is_err() {
        tracing::warn!(task = %order.id, service = %order.service_name, "a task is waiting for its firewall rules");
        executor.overlay.covers(&order.id).await;
    }
}

/// Expands the templates of a task, using the current version of its service.
fn expand_templates(executor: &Executor, order: &mut TaskOrder) -> Result<(), String> {
    // A borrow would block the driver for as long as the templates run.
    let views = Arc::clone(&executor.views.borrow());
    let context = executor.template_context(&views, order);
    template::expand(order, context)
}

/// Returns `true` if a recovered task has no health check or has passed it at least once.
fn has_become_healthy(executor: &Executor, order: &TaskOrder) -> bool {
    order.spec.health.is_none() || executor.health.was_healthy(&order.id)
}

/// Registers a task's addresses with the DNS server, along with its service's resolvers for external names.
fn register_dns_clients(executor: &Executor, order: &TaskOrder) {
    let resolvers = &order.spec.container.dns.nameservers;
    for address in order.addresses.iter() {
        executor.dns.set_client(address, order.service_name.as_str(), resolvers);
    }
}

/// Removes a task's addresses from the DNS server, because another task will reuse them.
fn forget_dns_clients(executor: &Executor, order: &TaskOrder) {
    for address in order.addresses.iter() {
        executor.dns.forget_client(address);
    }
}

/// Returns a hint to append to the error if the command is not executable and the image is for another architecture.
///
/// The architecture is not checked before the start, because the kernel may be able to emulate it (binfmt_misc).
fn platform_hint(error: &StartError, image: &ImageConfiguration) -> String {
    let theirs = image.architecture().to_string();
    let ours = shoal_sys::host::architecture();

    match error {
        StartError::Failed { kind: FailureKind::CommandNotExecutable, .. } if theirs != ours => {
            format!(" (the image is for {theirs}, but this node is {ours}: use a multi-platform or {ours} image)")
        }
        StartError::Failed { .. }
        | StartError::Invalid(_)
        | StartError::Exists(_)
        | StartError::Missing(_)
        | StartError::NotCreated(_)
        | StartError::NotRunning(_)
        | StartError::Shim(_)
        | StartError::Io { .. } => String::new(),
    }
}

/// Removes a task's link, container, files and own volumes. A running container is killed first.
async fn remove(executor: &Executor, id: TaskId) -> Result<(), RuntimeError> {
    let key = id.to_string();
    if let Err(error) = executor.overlay.detach(&key).await {
        debug!(error = chain(&error), "no network link to remove");
    }

    executor.forwarders.flush(&key).await;
    executor.runtime.remove(&key).await?;
    executor.lifecycle.record(id, Step::Removed);
    executor.health.forget(&id);
    files::release(executor, &id);
    remove_anonymous_volumes(executor, id).await;
    debug!("removed the task");
    Ok(())
}

async fn remove_anonymous_volumes(executor: &Executor, id: TaskId) {
    let volumes = Arc::clone(&executor.volumes);
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || volumes.remove_of_task(&id)).await {
        tracing::warn!(task = %id, error = chain(&error), "cannot remove the anonymous volumes of a task");
    }
}

/// Stops and removes all tasks of this node concurrently, including tasks that are still starting.
pub async fn stop_all(executor: &Arc<Executor>) {
    executor.stopping.cancel();
    executor.supervisors.close();
    executor.supervisors.wait().await;

    // The containers are listed only now, because a supervisor can create a container until it ends.
    let removing = executor.runtime.list().into_iter().map(|container| {
        let executor = Arc::clone(executor);
        async move {
            executor.forwarders.flush(&container.id).await;
            if let Err(error) = executor.runtime.remove(&container.id).await {
                tracing::warn!(task = container.id, error = chain(&error), "cannot remove a container");
            } else if let Some(order) = order_of(&container) {
                // A container that could not be removed may still use its volumes, so they are removed last.
                executor.lifecycle.record(order.id, Step::Removed);
                remove_anonymous_volumes(&executor, order.id).await;
            }
        }
    });
    futures::future::join_all(removing).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_failure_hints_at_wrong_platform() {
        let other = if shoal_sys::host::architecture() == "arm64" { "amd64" } else { "arm64" };
        let image = |architecture: &str| -> ImageConfiguration {
            let rootfs = serde_json::json!({ "type": "layers", "diff_ids": [] });
            let config = serde_json::json!({ "architecture": architecture, "os": "linux", "rootfs": rootfs });
            serde_json::from_value(config).unwrap()
        };

        let failed = |kind| StartError::Failed { kind, message: "exec format error".to_owned() };

        let hint = platform_hint(&failed(FailureKind::CommandNotExecutable), &image(other));
        assert!(hint.contains(&format!("the image is for {other}")), "{hint}");
        assert_eq!(platform_hint(&failed(FailureKind::CommandNotFound), &image(other)), "");
        assert_eq!(
            platform_hint(&failed(FailureKind::CommandNotExecutable), &image(shoal_sys::host::architecture())),
            ""
        );
    }
}
