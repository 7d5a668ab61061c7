//! The executor: turns the core's task commands into containers, and reports what became of them.
//!
//! Input: [`TaskCommand`]s. Output: [`TaskEvent`]s. Each task has one supervisor from start to end; commands are
//! idempotent.

mod end;
mod files;
pub mod health;
mod labels;
mod options;
mod retry;
mod spec;
pub mod template;
pub(crate) mod usage;
mod volumes;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use oci_spec::image::ImageConfiguration;
use shoal_cluster::io::DRAIN;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::signer::Signer;
use shoal_cluster::{NodeId, TaskCommand, TaskEvent, TaskId, TaskOrder, Views};
use shoal_containers::{ContainerState, ContainerStatus, FailureKind, Runtime, RuntimeError, StartError};
use shoal_dns::DnsServer;
use shoal_overlay::Overlay;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::end::{is_exit_known, supervise};
use self::files::TaskFiles;
use self::health::HealthStates;
pub use self::labels::{DEVICES, USERNS};
pub use self::options::{check, host_paths, is_docker_socket};
use self::retry::retry;
use crate::images::Images;
use crate::sys::error_chain::chain;
use crate::volumes::Volumes;

/// The label under which a container keeps the [`TaskOrder`] that it was made for.
pub(crate) const ORDER_LABEL: &str = "shoal.order";

/// The runtime's state directory, below the node's data directory.
pub(crate) const CONTAINERS: &str = "containers";

/// What the supervisors of tasks work with.
pub struct Executor {
    /// This node.
    pub node: NodeId,
    /// The node's name, for the tasks' environment.
    pub node_name: String,
    /// Parent cgroup of this node's containers.
    pub cgroup_parent: String,
    /// Whether containers run without those of their limits that this host cannot hold; otherwise they fail.
    pub limits_where_possible: bool,
    /// Makes and runs containers.
    pub runtime: Runtime,
    /// Links containers to the overlay.
    pub overlay: Arc<Overlay>,
    /// Provides images.
    pub images: Arc<Images>,
    /// Answers the DNS questions of tasks.
    pub dns: Arc<DnsServer>,
    /// The volumes of this node.
    pub volumes: Arc<Volumes>,
    /// What is known of the tasks' health.
    pub health: Arc<HealthStates>,
    /// Opens secrets and configs.
    pub vault: Arc<dyn Signer>,
    /// The file that tells the tasks of fenced services that this daemon lives.
    pub lease: PathBuf,
    /// Where secrets and configs are mounted from.
    pub files: PathBuf,
    /// The socket of this node's API.
    pub socket: PathBuf,
    /// The present views.
    pub views: watch::Receiver<Arc<Views>>,
    /// Where events go.
    pub events: mpsc::UnboundedSender<TaskEvent>,
    /// Ends every task of this node, and lets none begin: the node stops.
    pub stopping: CancellationToken,
    /// The supervisors that run.
    pub supervisors: TaskTracker,
}

impl Executor {
    /// Sends an event to the core, which may be gone when the node stops.
    fn emit(&self, event: TaskEvent) {
        let _ = self.events.send(event);
    }
}

/// Returns the order that a container was made for.
fn order_of(container: &ContainerStatus) -> Option<TaskOrder> {
    container.labels.get(ORDER_LABEL).and_then(|text| serde_json::from_str(text).ok())
}

/// Returns the signal by which a container's service wants it to be asked to end, and how long it then has.
pub(crate) fn stop_settings(container: &ContainerStatus) -> (i32, Duration) {
    let default = (nix::sys::signal::Signal::SIGTERM as i32, Duration::from_secs(10));
    order_of(container)
        .map_or(default, |order| (spec::stop_signal(&order), Duration::from_millis(order.spec.stop_grace_ms)))
}

/// Runs until the commands' sender is gone.
pub async fn run(executor: Arc<Executor>, mut commands: mpsc::UnboundedReceiver<TaskCommand>) {
    let mut stops: HashMap<TaskId, CancellationToken> = recover(&executor).await;
    while let Some(command) = commands.recv().await {
        match command {
            TaskCommand::Start(_) if executor.stopping.is_cancelled() => {}
            TaskCommand::Start(order) => {
                if let std::collections::hash_map::Entry::Vacant(vacant) = stops.entry(order.id) {
                    let stop = vacant.insert(executor.stopping.child_token()).clone();
                    tokio::spawn(executor.supervisors.track_future(run_task(Arc::clone(&executor), order, stop)));
                }
            }
            TaskCommand::Drain(id) if stops.contains_key(&id) => {
                let stop = stops[&id].clone();
                // A supervisor that ends before then does not listen any more.
                tokio::spawn(executor.supervisors.track_future(async move {
                    tokio::select! {
                        () = tokio::time::sleep(DRAIN) => stop.cancel(),
                        () = stop.cancelled() => {}
                    }
                }));
            }
            TaskCommand::Stop(id) | TaskCommand::Drain(id) => match stops.get(&id) {
                Some(stop) => stop.cancel(),
                None => executor.emit(TaskEvent::Ended { id, exit_code: None, error: String::new() }),
            },
            TaskCommand::Remove(id) => {
                stops.remove(&id);
                let removing = Arc::clone(&executor);
                tokio::spawn(executor.supervisors.track_future(async move {
                    // It has told why not.
                    let _ = retry("remove", &id.to_string(), &removing.stopping, || remove(&removing, id)).await;
                }));
            }
        }
    }
}

/// Finds the containers that outlived the node's last run: those that still run go on, the exits of
/// those that ended meanwhile are reported, and the others are removed.
async fn recover(executor: &Arc<Executor>) -> HashMap<TaskId, CancellationToken> {
    let (mut stops, mut asked_to_end) = (HashMap::new(), BTreeSet::new());
    let mut orders = Vec::new();
    for container in executor.runtime.list() {
        match (&container.state, order_of(&container)) {
            (ContainerState::Running { pid }, Some(order)) => {
                asked_to_end.extend(container.exit_acknowledged.then_some(order.id));
                orders.push((order, Some(*pid)));
            }
            (ContainerState::Exited(exit), Some(order)) if !container.exit_acknowledged && is_exit_known(exit) => {
                orders.push((order, None));
            }
            _ => {
                let removing = Arc::clone(executor);
                tokio::spawn(executor.supervisors.track_future(async move {
                    let (id, runtime) = (&container.id, &removing.runtime);
                    let _ = retry("remove", id, &removing.stopping, || runtime.remove(id)).await;
                }));
            }
        }
    }
    let ids: Vec<TaskId> = orders.iter().map(|(order, _)| order.id).collect();
    executor.volumes.retain_of_tasks(&ids);
    executor.health.retain(&ids);
    files::clean(
        &executor.files,
        &orders.iter().filter(|(_, pid)| pid.is_some()).map(|(order, _)| order).collect::<Vec<_>>(),
    );
    let keep: BTreeSet<String> = orders.iter().map(|(order, _)| order.id.to_string()).collect();
    if let Err(error) = executor.overlay.retain(keep).await {
        tracing::warn!(error = chain(&error), "cannot remove the links of old tasks");
    }
    for (order, pid) in &orders {
        let Some(pid) = *pid else { continue };
        tracing::info!(task = %order.id, service = %order.service_name, slot = order.slot, "adopted a running task");
        if let Err(error) = executor.overlay.attach(&order.id.to_string(), pid, order.addresses).await {
            tracing::warn!(task = %order.id, error = chain(&error), "cannot repair the link of a task");
        }
        register_dns_clients(executor, order);
    }
    let orders: Vec<TaskOrder> = orders.into_iter().map(|(order, _)| order).collect();
    let state = |order: &TaskOrder| match asked_to_end.contains(&order.id) {
        true => TaskState::Stopping,
        false if counts_as_running(executor, order) => TaskState::Running,
        false => TaskState::Starting,
    };
    // Before anything else is said of them: the agent ends what it does not know.
    executor.emit(TaskEvent::Recovered(orders.iter().map(|order| (order.clone(), state(order))).collect()));
    for order in orders {
        let stop = executor.stopping.child_token();
        if asked_to_end.contains(&order.id) {
            stop.cancel();
        }
        stops.insert(order.id, stop.clone());
        let adopting = Arc::clone(executor);
        tokio::spawn(executor.supervisors.track_future(async move {
            let _held = adopting.images.hold(&order.spec.image);
            supervise(&adopting, &order, &stop).await;
        }));
    }
    stops
}

/// Supervises one task from start to end.
async fn run_task(executor: Arc<Executor>, mut order: TaskOrder, stop: CancellationToken) {
    // Its layers stay while it runs, whatever becomes of its service.
    let _held = executor.images.hold(&order.spec.image);
    let begun = tokio::select! {
        begun = create_and_start(&executor, &mut order) => begun,
        () = stop.cancelled() => Err((None, String::new())),
    };
    match begun {
        Ok(()) => {
            if order.spec.health.is_none() {
                executor.emit(TaskEvent::Running(order.id));
            }
            supervise(&executor, &order, &stop).await;
        }
        Err((exit_code, error)) => {
            forget_dns_clients(&executor, &order);
            let (key, runtime) = (order.id.to_string(), &executor.runtime);
            let lives = || runtime.status(&key).is_some_and(|known| !matches!(known.state, ContainerState::Exited(_)));
            // What is left of one that has ended is removed with its task.
            let end = || async {
                remove(&executor, order.id).await.or_else(|error| if lives() { Err(error) } else { Ok(()) })
            };
            let _ = retry("end", &key, &executor.stopping, end).await;
            executor.emit(TaskEvent::Ended { id: order.id, exit_code, error });
        }
    }
}

/// Fetches the image, creates the container, links it to the overlay and starts it. An error has the exit code, if
/// there is one, and the reason.
async fn create_and_start(executor: &Executor, order: &mut TaskOrder) -> Result<(), (Option<i32>, String)> {
    let told = |error: &dyn std::error::Error| (None, chain(error));
    let key = order.id.to_string();
    let wanted = &order.spec.image;
    let (image, layers) =
        executor.images.ensure(&wanted.reference, wanted.digest.as_deref()).await.map_err(|error| told(&error))?;
    executor.emit(TaskEvent::Starting(order.id));
    spec::take_defaults(order, &image);
    expand_templates(executor, order).map_err(|error| (None, error))?;
    register_dns_clients(executor, order);
    let dns = executor.views.borrow().routes.own.node();
    volumes::make(executor, order).await.map_err(|error| (None, error))?;
    // They are mounted until the container has them.
    let _files = TaskFiles::make(executor, order).await.map_err(|error| (None, error))?;
    let mut spec = spec::container(executor, order, &image.config, layers, dns).map_err(|error| (None, error))?;
    let label = serde_json::to_string(order).map_err(|error| told(&error))?;
    spec.labels.insert(ORDER_LABEL.to_owned(), label);
    let failed = |error: StartError| (Some(error.exit_code()), chain(&error) + &platform_hint(&error, &image.config));
    let created = executor.runtime.create(&spec).await.map_err(failed)?;
    executor.overlay.attach(&key, created.pid, order.addresses).await.map_err(|error| told(&error))?;
    executor.runtime.start(&key).await.map_err(failed)
}

/// Fills in the templates of a task, with its service as it is now.
fn expand_templates(executor: &Executor, order: &mut TaskOrder) -> Result<(), String> {
    let views = executor.views.borrow();
    let service = views.services.iter().find(|service| service.id == order.service);
    template::expand(order, template::Context { node: executor.node, node_name: &executor.node_name, service })
}

/// Returns `true` if a task that outlived the node's last run counts as running.
fn counts_as_running(executor: &Executor, order: &TaskOrder) -> bool {
    order.spec.health.is_none() || executor.health.was_healthy(&order.id)
}

/// Registers a task's addresses with the DNS server, with the resolvers that its service wants for names outside the
/// shoal.
fn register_dns_clients(executor: &Executor, order: &TaskOrder) {
    let (service, resolvers) = (order.service_name.as_str(), &order.spec.container.dns.nameservers);
    order.addresses.iter().for_each(|address| executor.dns.set_client(address, service, resolvers));
}

/// Removes a task's addresses from the DNS server: another task will have them.
fn forget_dns_clients(executor: &Executor, order: &TaskOrder) {
    order.addresses.iter().for_each(|address| executor.dns.forget_client(address));
}

/// Returns the likely reason for a command that cannot be executed: the image is for another processor. Only then, as
/// the kernel may know how to run programs of others (binfmt_misc).
fn platform_hint(error: &StartError, image: &ImageConfiguration) -> String {
    let (theirs, ours) = (image.architecture().to_string(), crate::sys::host::architecture());
    match error {
        StartError::Failed { kind: FailureKind::CommandNotExecutable, .. } if theirs != ours => {
            format!(
                " (the image is for {theirs}, this node is {ours}: use an image for {ours} or for several platforms)"
            )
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

/// Removes what a task has left, its container first killed if it runs.
async fn remove(executor: &Executor, id: TaskId) -> Result<(), RuntimeError> {
    let key = id.to_string();
    if let Err(error) = executor.overlay.detach(&key).await {
        tracing::debug!(task = key, error = chain(&error), "no link to remove");
    }
    executor.runtime.remove(&key).await?;
    executor.health.forget(&id);
    files::release(executor, &id);
    let volumes = Arc::clone(&executor.volumes);
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || volumes.remove_of_task(&id)).await {
        tracing::warn!(task = key, error = chain(&error), "cannot remove a task's own volumes");
    }
    Ok(())
}

/// Ends all tasks of this node, side by side, those included whose containers are being made: the node stops.
pub async fn stop_all(executor: &Arc<Executor>) {
    executor.stopping.cancel();
    executor.supervisors.close();
    executor.supervisors.wait().await;
    let removing = executor.runtime.list().into_iter().map(|container| {
        let executor = Arc::clone(executor);
        async move {
            if let Err(error) = executor.runtime.remove(&container.id).await {
                tracing::warn!(task = container.id, error = chain(&error), "cannot remove a container");
            }
        }
    });
    futures::future::join_all(removing).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_for_another_processor_is_named_when_its_command_cannot_be_executed() {
        let other = if crate::sys::host::architecture() == "arm64" { "amd64" } else { "arm64" };
        let image = |architecture: &str| -> ImageConfiguration {
            let rootfs = serde_json::json!({ "type": "layers", "diff_ids": [] });
            let config = serde_json::json!({ "architecture": architecture, "os": "linux", "rootfs": rootfs });
            serde_json::from_value(config).unwrap()
        };
        let failed = |kind| StartError::Failed { kind, message: "exec format error".to_owned() };
        let told = platform_hint(&failed(FailureKind::CommandNotExecutable), &image(other));
        assert!(told.contains(&format!("the image is for {other}")), "{told}");
        assert_eq!(platform_hint(&failed(FailureKind::CommandNotFound), &image(other)), "");
        assert_eq!(
            platform_hint(&failed(FailureKind::CommandNotExecutable), &image(crate::sys::host::architecture())),
            ""
        );
    }
}
