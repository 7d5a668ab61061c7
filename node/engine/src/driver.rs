//! The event loop that connects the side-effect-free core ([`Cluster`]) to the rest of the node.
//!
//! The driver feeds the core with transport events, task events, image lists, operator commands and timeouts. It then
//! performs the core's actions: it persists records, sends messages and passes task commands to the executor. It also
//! publishes the current [`Views`] in a watch channel, which the rest of the node follows.

pub(crate) mod batching;
pub mod commands;
mod disk;
mod erasure;
mod idle;
pub mod lease;
mod roll_call;
pub mod stalls;
pub(crate) mod suspects;
pub mod view_throttle;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::knowledge::ClockCheck;
use shoal_cluster::reports::condition::NodeCondition;
use shoal_cluster::reports::containers::ContainerRequest;
use shoal_cluster::reports::host_paths::{PathFinding, PathKey};
use shoal_cluster::reports::listening::Listeners;
use shoal_cluster::reports::plugins::PluginStates;
use shoal_cluster::reports::symptoms::Symptoms;
use shoal_cluster::reports::usage::Usage;
use shoal_cluster::{
    Action, Cluster, CommandError, Input, Instant, NodeId, Now, Receipt, TaskCommand, TaskEvent, TaskId, Views,
};
use shoal_mesh::transport::{Transport, TransportEvent};
use tokio::sync::{mpsc, oneshot, watch};

use self::erasure::Erasure;
pub use self::erasure::UnownedParts;
use crate::driver::batching::Batch;
use crate::driver::commands::{Applied, ApplyError, CommandRequest, CopyRequest};
use crate::driver::idle::{IdleDetector, StateVersion};
use crate::driver::lease::Lease;
use crate::driver::stalls::StalledDisks;
use crate::driver::view_throttle::{ViewRefresh, ViewThrottle};
use crate::store::{Store, StoreError};

/// Maximum number of inputs that are handled in one turn and therefore share one fsync.
const INPUTS_PER_TURN: usize = 64;

/// How long the response to a command waits for another node to confirm that it has stored the write. A round trip and
/// an fsync take milliseconds, but a member that has just failed is still considered up for a few seconds.
const CONFIRM_MAX: Duration = Duration::from_secs(2);

/// The time between two attempts to erase destroyed contents from the log.
const ERASE_INTERVAL: Duration = Duration::from_secs(30);

/// A command that the core has handled but whose writes are not durable yet.
struct PendingAnswer {
    sender: oneshot::Sender<Result<Applied, ApplyError>>,
    result: Result<Receipt, CommandError>,
    /// The number of this node's last write before the command.
    previous_write: u64,
}

/// A command that is durable on this node and is waiting for confirmation from another node.
struct UnconfirmedCommand {
    sender: oneshot::Sender<Result<Applied, ApplyError>>,
    receipt: Receipt,
    /// The numbers of the command's writes. A large secret takes several writes. See [`Cluster::copies`].
    writes: RangeInclusive<u64>,
    until: tokio::time::Instant,
}

/// The source of monotonic and wall-clock time for the core.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: tokio::time::Instant,
}

impl Clock {
    /// Starts the monotonic clock.
    pub fn start() -> Self {
        Self { start: tokio::time::Instant::now() }
    }

    /// Reads both clocks.
    pub fn now(&self) -> Now {
        let micros = u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX);
        Now { mono: Instant::from_micros(micros), wall_ms: now_ms() }
    }

    fn deadline(&self, at: Instant) -> tokio::time::Instant {
        self.start + Duration::from_micros(at.as_micros()).min(Duration::from_hours(1) + self.start.elapsed())
    }
}

/// The channels that the driver reads.
pub struct Inputs {
    pub transport: mpsc::Receiver<TransportEvent>,
    pub tasks: mpsc::UnboundedReceiver<TaskEvent>,
    /// The full set of images on this node.
    pub images: watch::Receiver<BTreeSet<String>>,
    /// The resource usage of all tasks on this node.
    pub usage: watch::Receiver<BTreeMap<TaskId, Usage>>,
    /// All current node conditions.
    pub conditions: watch::Receiver<Vec<NodeCondition>>,
    /// Whether this node's clock agrees with the other nodes.
    pub clock_check: watch::Receiver<ClockCheck>,
    /// The failures that only this node can observe.
    pub symptoms: watch::Receiver<Symptoms>,
    /// The ports on which the tasks of this node listen.
    pub listening: watch::Receiver<BTreeMap<TaskId, Listeners>>,
    /// The anonymous volumes of slots that differ from their image.
    pub changed_volumes: watch::Receiver<BTreeSet<VolumeName>>,
    /// The findings at the host paths that have no home yet.
    pub host_paths: watch::Receiver<BTreeMap<PathKey, PathFinding>>,
    /// The global addresses of the host.
    pub host_addresses: watch::Receiver<Vec<IpAddr>>,
    /// Whether this node's network link is down.
    pub link_down: watch::Receiver<bool>,
    /// The volume plugins of the host.
    pub plugins: watch::Receiver<PluginStates>,
    /// The standalone containers on cluster networks.
    pub containers: watch::Receiver<Vec<ContainerRequest>>,
    /// The peers whose hosts are silent.
    pub silent_hosts: watch::Receiver<BTreeSet<NodeId>>,
    /// Operator commands from the API.
    pub commands: mpsc::Receiver<CommandRequest>,
    /// Requests for a copy of the state, on which the API previews commands.
    pub copy_requests: mpsc::Receiver<CopyRequest>,
}

/// The event loop's state.
pub struct Driver {
    core: Cluster,
    clock: Clock,
    store: Arc<Mutex<Store>>,
    /// The events that arrived while the driver was waiting for the disk.
    backlog: Vec<TransportEvent>,
    transport: Transport,
    tasks: mpsc::UnboundedSender<TaskCommand>,
    views: watch::Sender<Arc<Views>>,
    throttle: ViewThrottle,
    idle: IdleDetector,
    batch: Option<Batch>,
    waiting: Vec<UnconfirmedCommand>,
    lease: Lease,
    stalled_disks: StalledDisks,
    erasure: Erasure,
    unowned: UnownedParts,
    /// When to rewrite the log again, if a failed rewrite has left destroyed contents in it.
    erase_at: Option<tokio::time::Instant>,
}

impl Driver {
    /// Creates a driver for a restored core. Also returns the receiver for the views.
    pub fn new(
        mut core: Cluster,
        clock: Clock,
        store: Store,
        unowned: UnownedParts,
        transport: Transport,
        tasks: mpsc::UnboundedSender<TaskCommand>,
        lease: Lease,
    ) -> (Self, watch::Receiver<Arc<Views>>) {
        let (views, watched) = watch::channel(core.shared_views());
        let throttle = ViewThrottle::default();
        let idle = IdleDetector::new(tokio::time::Instant::now());
        let waiting = Vec::new();
        let store = Arc::new(Mutex::new(store));
        let backlog = Vec::new();
        let erasure = Erasure::new(core.intent());
        let driver = Self {
            core,
            clock,
            store,
            backlog,
            transport,
            tasks,
            views,
            throttle,
            idle,
            batch: None,
            waiting,
            lease,
            stalled_disks: StalledDisks::default(),
            erasure,
            unowned,
            erase_at: None,
        };
        (driver, watched)
    }

    /// Returns a handle that lets readers request up-to-date views.
    pub fn view_refresh(&self) -> ViewRefresh {
        self.throttle.view_refresh()
    }

    pub fn stalled_disks(&self) -> StalledDisks {
        self.stalled_disks.clone()
    }

    /// Runs until the command channel or the transport closes. Returns an error if the store fails, because the node
    /// can then no longer acknowledge writes.
    pub async fn run(mut self, mut inputs: Inputs) -> Result<(), StoreError> {
        let store = Arc::clone(&self.store);
        let epoch = self.core.intent().actor().epoch;
        self.on_disk(&mut inputs.transport, move || store.lock().record_epoch(epoch)).await?;

        // The core has not seen the initial values of these channels yet.
        inputs.images.mark_changed();
        inputs.conditions.mark_changed();
        inputs.changed_volumes.mark_changed();
        self.report_host_addresses(&mut inputs.host_addresses);
        self.report_plugins(&mut inputs.plugins);
        // No task may start before the core knows the addresses of adopted containers.
        self.report_containers(&mut inputs.containers);
        self.turn(&mut inputs.transport, Vec::new()).await?;

        loop {
            self.lease.renew_if_due(&self.core);
            let has_backlog = !self.backlog.is_empty();
            for event in std::mem::take(&mut self.backlog) {
                self.handle_transport_event(event);
            }

            let core_deadline = self.clock.deadline(self.core.poll_timeout());
            let deadline = self.waiting.iter().map(|waiting| waiting.until).fold(core_deadline, std::cmp::Ord::min);

            let mut answers = Vec::new();
            tokio::select! {
                event = inputs.transport.recv() => {
                    let Some(event) = event else { return Ok(()) };
                    self.handle_transport_event(event);
                    self.drain_events(&mut inputs.transport);
                }
                Some(event) = inputs.tasks.recv() => {
                    self.handle_task_event(event, &mut inputs);
                    // Events arrive in bursts when many tasks start at once.
                    for _ in 1..INPUTS_PER_TURN {
                        let Ok(event) = inputs.tasks.try_recv() else { break };
                        self.handle_task_event(event, &mut inputs);
                    }
                }
                Ok(()) = inputs.images.changed() => {
                    let images = inputs.images.borrow_and_update().clone();
                    self.core.handle(self.clock.now(), Input::Images(images));
                }
                Ok(()) = inputs.usage.changed() => {
                    let usage = inputs.usage.borrow_and_update().clone();
                    self.core.handle(self.clock.now(), Input::Usage(usage));
                }
                Ok(()) = inputs.conditions.changed() => {
                    let conditions = inputs.conditions.borrow_and_update().clone();
                    self.core.handle(self.clock.now(), Input::Conditions(conditions));
                }
                Ok(()) = inputs.clock_check.changed() => {
                    let check = *inputs.clock_check.borrow_and_update();
                    self.core.handle(self.clock.now(), Input::ClockCheck(check));
                }
                Ok(()) = inputs.symptoms.changed() => {
                    let symptoms = inputs.symptoms.borrow_and_update().clone();
                    self.core.handle(self.clock.now(), Input::Symptoms(symptoms));
                }
                Ok(()) = inputs.listening.changed() => {
                    self.report_listening(&mut inputs.listening);
                }
                Ok(()) = inputs.host_addresses.changed() => {
                    self.report_host_addresses(&mut inputs.host_addresses);
                }
                Ok(()) = inputs.link_down.changed() => {
                    let is_down = *inputs.link_down.borrow_and_update();
                    self.core.handle(self.clock.now(), Input::LinkDown(is_down));
                }
                Ok(()) = inputs.changed_volumes.changed() => {
                    self.report_changed_volumes(&mut inputs.changed_volumes);
                }
                Ok(()) = inputs.host_paths.changed() => {
                    let findings = inputs.host_paths.borrow_and_update().clone();
                    self.core.handle(self.clock.now(), Input::HostPaths(findings));
                }
                Ok(()) = inputs.plugins.changed() => {
                    self.report_plugins(&mut inputs.plugins);
                }
                Ok(()) = inputs.containers.changed() => {
                    self.report_containers(&mut inputs.containers);
                }
                Ok(()) = inputs.silent_hosts.changed() => {
                    let hosts = inputs.silent_hosts.borrow_and_update().clone();
                    self.core.handle(self.clock.now(), Input::SilentHosts(hosts));
                }
                request = inputs.commands.recv() => {
                    let Some(request) = request else { return Ok(()) };
                    answers = self.apply_waiting(request, &mut inputs.commands);
                }
                Some(answer) = inputs.copy_requests.recv() => {
                    // This fails only if the client has disconnected.
                    let _ = answer.send(self.core.preview(self.clock.now()));
                }
                () = std::future::ready(()), if has_backlog => {}
                () = self.throttle.due(), if !has_backlog => {
                    self.publish();
                    continue;
                }
                () = tokio::time::sleep_until(deadline) => {
                    self.core.handle(self.clock.now(), Input::Timeout);
                }
            }
            self.turn(&mut inputs.transport, answers).await?;
        }
    }

    /// Applies a command and those that wait behind it. They share one write to the disk and one computation of views.
    ///
    /// The size of that write is limited, so only the small commands for certificates can be followed by another.
    fn apply_waiting(
        &mut self,
        first: CommandRequest,
        queue: &mut mpsc::Receiver<CommandRequest>,
    ) -> Vec<PendingAnswer> {
        let mut answers = Vec::new();
        let mut next = Some(first);
        while let Some(request) = next.take() {
            let is_small = matches!(request.command, shoal_cluster::Command::Certificate(_));
            answers.push(self.apply(request));
            if is_small && answers.len() < INPUTS_PER_TURN {
                next = queue.try_recv().ok();
            }
        }
        answers
    }

    fn apply(&mut self, CommandRequest { command, answer }: CommandRequest) -> PendingAnswer {
        self.idle.record_command(tokio::time::Instant::now());
        let previous_write = self.core.written();
        let result = self.core.apply(self.clock.now(), command);
        PendingAnswer { sender: answer, result, previous_write }
    }

    /// Handles a task event after the inputs that the executor has changed before it. Other nodes must learn the
    /// listeners of a task before they learn that it runs, and that it has written data before they can replace it.
    fn handle_task_event(&mut self, event: TaskEvent, inputs: &mut Inputs) {
        if inputs.listening.has_changed().unwrap_or(false) {
            self.report_listening(&mut inputs.listening);
        }
        if inputs.changed_volumes.has_changed().unwrap_or(false) {
            self.report_changed_volumes(&mut inputs.changed_volumes);
        }
        self.core.handle(self.clock.now(), Input::Task(event));
    }

    fn report_changed_volumes(&mut self, names: &mut watch::Receiver<BTreeSet<VolumeName>>) {
        let names = names.borrow_and_update().clone();
        self.core.handle(self.clock.now(), Input::ChangedVolumes(names));
    }

    fn report_listening(&mut self, listening: &mut watch::Receiver<BTreeMap<TaskId, Listeners>>) {
        let listening = listening.borrow_and_update().clone();
        self.core.handle(self.clock.now(), Input::Listening(listening));
    }

    fn report_host_addresses(&mut self, addresses: &mut watch::Receiver<Vec<IpAddr>>) {
        let addresses = addresses.borrow_and_update().clone();
        self.core.handle(self.clock.now(), Input::HostAddresses(addresses));
    }

    fn report_plugins(&mut self, plugins: &mut watch::Receiver<PluginStates>) {
        let plugins = plugins.borrow_and_update().clone();
        self.core.handle(self.clock.now(), Input::Plugins(plugins));
    }

    fn report_containers(&mut self, requests: &mut watch::Receiver<Vec<ContainerRequest>>) {
        let requests = requests.borrow_and_update().clone();
        self.core.handle(self.clock.now(), Input::Containers(requests));
    }

    fn drain_events(&mut self, events: &mut mpsc::Receiver<TransportEvent>) {
        for _ in 1..INPUTS_PER_TURN {
            let Ok(event) = events.try_recv() else { return };
            self.handle_transport_event(event);
        }
    }

    fn handle_transport_event(&mut self, event: TransportEvent) {
        let input = match event {
            TransportEvent::Connected(peer, address) => {
                tracing::debug!(%peer, %address, "connected");
                Input::PeerConnected(peer)
            }
            TransportEvent::Lost(peer) | TransportEvent::DialFailed { to: peer, refused: true } => {
                Input::PeerLost(peer)
            }
            TransportEvent::Message { from, bytes } => {
                self.stalled_disks.receive(from, &bytes);
                Input::Received { from, message: bytes }
            }
            TransportEvent::Closed(_) | TransportEvent::DialFailed { refused: false, .. } => return,
            TransportEvent::SeedFailed { address, reason } => {
                tracing::warn!(%address, %reason, "cannot reach a seed");
                return;
            }
            // The transport has already logged this. The core only deals with members of the cluster.
            TransportEvent::Refused { .. } => return,
        };
        self.core.handle(self.clock.now(), input);
    }

    /// Performs all pending actions of the core. Records are persisted first, with a single fsync.
    async fn turn(
        &mut self,
        events: &mut mpsc::Receiver<TransportEvent>,
        answers: Vec<PendingAnswer>,
    ) -> Result<(), StoreError> {
        self.wait_for_hung_disk().await;

        let mut records = Vec::new();
        let mut orders = Vec::new();
        let mut others = Vec::new();
        while let Some(action) = self.core.poll() {
            match action {
                Action::Persist(record) => records.push(record),
                Action::Task(order) => orders.push(order),
                other => others.push(other),
            }
        }

        // Operators and the executor read the views immediately, so their updates are never throttled. Otherwise the
        // throttle may mark the views as late, which must happen before any message goes to a peer.
        let is_awaited = !answers.is_empty() || !orders.is_empty();
        let publishes = !self.core.has_views() && (is_awaited || self.may_publish());

        // Sending a response fails only if the client has disconnected.
        if let Err(error) = self.persist(events, records, !answers.is_empty()).await {
            for answer in answers {
                let _ = answer.sender.send(Err(ApplyError::Store(error.to_string())));
            }
            return Err(error);
        }
        for action in others {
            self.execute(action);
        }

        let last_write = self.core.written();
        let until = tokio::time::Instant::now() + CONFIRM_MAX;
        for PendingAnswer { sender, result, previous_write } in answers {
            match result {
                Ok(receipt) => {
                    let writes = last_write.min(previous_write + 1)..=last_write;
                    self.waiting.push(UnconfirmedCommand { sender, receipt, writes, until });
                }
                Err(error) => {
                    let _ = sender.send(Err(error.into()));
                }
            }
        }

        // Publish before sending task commands and responses. The executor checks each command against the views, and
        // a client that has just created a network may immediately create a service on it.
        if publishes {
            self.publish();
        }
        for order in orders {
            // The executor only stops during shutdown, when the command is no longer needed.
            let _ = self.tasks.send(order);
        }
        self.confirm();
        Ok(())
    }

    /// Responds to each waiting command once another node has stored it, no other node is up, or the wait timed out.
    fn confirm(&mut self) {
        if self.waiting.is_empty() {
            return;
        }

        let now = tokio::time::Instant::now();
        let others_up = self.core.others_up_count();
        let others = self.core.others_count();
        let standing = self.core.reports().standing(&self.core.membership().own().id);
        for waiting in std::mem::take(&mut self.waiting) {
            let copies = waiting.writes.clone().map(|write| self.core.copies(write)).min().unwrap_or_default();
            if copies == 0 && others_up > 0 && now < waiting.until {
                self.waiting.push(waiting);
            } else {
                let keeps_destroyed = self.erase_at.is_some();
                let applied =
                    Applied { receipt: waiting.receipt, copies, others_up, others, standing, keeps_destroyed };
                // The command stays applied even if the client has disconnected.
                let _ = waiting.sender.send(Ok(applied));
            }
        }
    }

    async fn persist(
        &mut self,
        events: &mut mpsc::Receiver<TransportEvent>,
        records: Vec<Vec<u8>>,
        has_command: bool,
    ) -> Result<(), StoreError> {
        // An operator who has freed some space and repeats the command must not wait for the next attempt.
        let is_retry = self.erase_at.is_some_and(|at| has_command || at <= tokio::time::Instant::now());
        let has_recovered = !self.core.is_recovering() && self.store.lock().is_recovering();
        if records.is_empty() && !is_retry && !has_recovered {
            return Ok(());
        }

        let has_deleted_unowned = self.unowned.update(self.core.intent(), &records);
        let store = Arc::clone(&self.store);
        self.on_disk(events, move || store.lock().append(&records)).await?;
        if has_recovered {
            let store = Arc::clone(&self.store);
            self.on_disk(events, move || store.lock().end_recovery()).await?;
        }

        // The log keeps deleted records until it is rewritten.
        let must_erase = self.erasure.update(self.core.intent()) || has_deleted_unowned || is_retry;
        if must_erase {
            let store = Arc::clone(&self.store);
            self.on_disk(events, move || store.lock().erase_damaged_log()).await;
        }
        if must_erase || self.store.lock().should_rewrite() {
            let store = Arc::clone(&self.store);
            let snapshot = self.core.snapshot();
            let is_rewritten = self.on_disk(events, move || store.lock().rewrite(&snapshot)).await?;
            if is_rewritten {
                self.erase_at = None;
            } else if must_erase {
                self.erase_at = Some(tokio::time::Instant::now() + ERASE_INTERVAL);
            }
        }
        Ok(())
    }

    fn execute(&self, action: Action) {
        match action {
            Action::Persist(_) | Action::Task(_) => unreachable!("`turn` handles these actions itself"),
            Action::Send { to, message } => self.transport.send(to, message),
            Action::Notify(event) => crate::telemetry::notify(&event, &self.core),
        }
    }

    /// Returns `true` if outdated views should be replaced now. Otherwise marks them as late.
    fn may_publish(&mut self) -> bool {
        let now = tokio::time::Instant::now();
        if self.views.borrow().settled && self.idle.can_skip(now, StateVersion::of(self.core.state())) {
            self.throttle.wait_for_reader();
            return false;
        }

        let is_awaited = self.idle.has_recent_command(now);
        self.batch.take_if(|batch| is_awaited || !batch.can_wait(now, &self.views.borrow(), self.core.state()));
        if let Some(batch) = &self.batch {
            self.throttle.postpone(batch.ends());
            return false;
        }
        self.throttle.allows(now)
    }

    fn publish(&mut self) {
        let begun = tokio::time::Instant::now();
        let views = self.core.shared_views();
        let took = begun.elapsed();
        self.batch = Batch::start(begun, &views, self.core.state());
        self.views.send_replace(views);
        self.throttle.computed(begun, took);
        self.idle.published(begun, StateVersion::of(self.core.state()));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;
    use std::task::{Context, Wake, Waker};

    use shoal_cluster::intent::model::service::{ImageRef, ServiceSpec, TaskSpec};
    use shoal_cluster::membership::member::{NodeMeta, Role};
    use shoal_cluster::name::Name;
    use shoal_cluster::signer::HashSigner;
    use shoal_cluster::{Command, Config};
    use shoal_mesh::transport::testing::Node;

    use super::*;
    use crate::store::DataDirectory;

    /// Stands in for an executor that reads the views at the moment it is woken.
    struct EagerExecutor {
        views: watch::Receiver<Arc<Views>>,
        services_seen: OnceLock<usize>,
    }

    impl Wake for EagerExecutor {
        fn wake(self: Arc<Self>) {
            self.services_seen.get_or_init(|| self.views.borrow().services.len());
        }
    }

    /// Returns the core of a cluster with one node.
    pub(super) fn single_core(clock: Clock) -> Cluster {
        let meta = NodeMeta::new(Name::new("one").unwrap(), ([127, 0, 0, 1], 7946).into(), Role::Manager);
        let config = Config::new([3; 32], 1, meta, Vec::new(), HashSigner::manager());
        let mut core = Cluster::restore(NodeId([1; 32]), config, [1; 32], clock.now(), std::iter::empty()).unwrap();
        core.handle(clock.now(), Input::Task(TaskEvent::Recovered(Vec::new())));
        core
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn views_are_published_before_task_commands() {
        let folder = tempfile::tempdir().unwrap();
        let clock = Clock::start();
        let name = |text| Name::new(text).unwrap();
        let (store, _) = Store::open(&DataDirectory::open(folder.path()).unwrap(), [3; 32]).unwrap();
        let core = single_core(clock);

        let (tasks, mut orders) = mpsc::unbounded_channel();
        let lease = Lease::new(folder.path().join("lease"));
        let (mut driver, views) =
            Driver::new(core, clock, store, UnownedParts::default(), Node::founder().transport, tasks, lease);

        let executor = Arc::new(EagerExecutor { views, services_seen: OnceLock::new() });
        assert!(orders.poll_recv(&mut Context::from_waker(&Waker::from(Arc::clone(&executor)))).is_pending());

        let task = TaskSpec::new(ImageRef { reference: "web".to_owned(), digest: None });
        driver.core.apply(clock.now(), Command::CreateService(ServiceSpec::new(name("web"), 1, task))).unwrap();
        driver.turn(&mut mpsc::channel(1).1, Vec::new()).await.unwrap();
        assert_eq!(executor.services_seen.get(), Some(&1));
    }
}
