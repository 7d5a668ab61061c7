//! The driver: one loop that owns the core, hands it what happened and carries out what it says.
//!
//! Input: transport events, task events, image lists, operators' commands, time. Output: durable records, messages,
//! task commands, and the present [`Views`] in a watch channel, on which the rest of the node depends.

pub(crate) mod commands;
pub(crate) mod lease;
pub(crate) mod view_throttle;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::reports::condition::NodeCondition;
use shoal_cluster::reports::usage::Usage;
use shoal_cluster::{
    Action, Cluster, CommandError, Input, Instant, Now, Receipt, TaskCommand, TaskEvent, TaskId, Views,
};
use tokio::sync::{mpsc, oneshot, watch};

use crate::driver::commands::{Applied, ApplyError, CommandRequest};
use crate::driver::lease::Lease;
use crate::driver::view_throttle::{ViewRefresh, ViewThrottle};
use crate::store::{Store, StoreError};
use crate::transport::{Transport, TransportEvent};
use shoal_api::timestamp::now_ms;

/// Inputs that share one turn, and so one fsync.
const INPUTS_PER_TURN: usize = 64;

/// How long the answer to a command waits for another node to say that it is on its disk. A round trip and an fsync
/// take milliseconds; a member that has just died is thought to be up for some seconds more.
const CONFIRM_MAX: Duration = Duration::from_secs(2);

/// Where the answer to a command goes, the answer itself, and this node's last write before it.
type PendingAnswer = (oneshot::Sender<Result<Applied, ApplyError>>, Result<Receipt, CommandError>, u64);

/// A command that is durable here and whose answer waits for another node.
struct UnconfirmedCommand {
    sender: oneshot::Sender<Result<Applied, ApplyError>>,
    receipt: Receipt,
    /// What the command wrote, a secret in several parts: see [`Cluster::copies`].
    writes: RangeInclusive<u64>,
    until: tokio::time::Instant,
}

/// The monotonic and the wall clock.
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
        self.start + Duration::from_micros(at.as_micros()).min(Duration::from_secs(3_600) + self.start.elapsed())
    }
}

/// The channels that the driver reads.
pub struct Inputs {
    /// Events of the transport.
    pub transport: mpsc::Receiver<TransportEvent>,
    /// Events of this node's tasks.
    pub tasks: mpsc::UnboundedReceiver<TaskEvent>,
    /// The images that this node has, complete.
    pub images: watch::Receiver<BTreeSet<String>>,
    /// What this node's tasks use, complete.
    pub usage: watch::Receiver<BTreeMap<TaskId, Usage>>,
    /// What is wrong with this node's host, complete.
    pub conditions: watch::Receiver<Vec<NodeCondition>>,
    /// Commands of operators.
    pub commands: mpsc::Receiver<CommandRequest>,
}

/// The loop and all that it owns.
pub struct Driver {
    core: Cluster,
    clock: Clock,
    store: Store,
    transport: Transport,
    tasks: mpsc::UnboundedSender<TaskCommand>,
    views: watch::Sender<Arc<Views>>,
    pace: ViewThrottle,
    waiting: Vec<UnconfirmedCommand>,
    lease: Lease,
}

impl Driver {
    /// Makes the driver of a restored core, and the channel of its views.
    pub fn new(
        mut core: Cluster,
        clock: Clock,
        store: Store,
        transport: Transport,
        tasks: mpsc::UnboundedSender<TaskCommand>,
        lease: Lease,
    ) -> (Self, watch::Receiver<Arc<Views>>) {
        let (views, watched) = watch::channel(core.shared_views());
        let (pace, waiting) = (ViewThrottle::default(), Vec::new());
        (Self { core, clock, store, transport, tasks, views, pace, waiting, lease }, watched)
    }

    /// Returns the way to views that are not late.
    pub fn view_refresh(&self) -> ViewRefresh {
        self.pace.view_refresh()
    }

    /// Runs until the commands' senders are gone; ends early only if the disk fails, since nothing may be promised
    /// then.
    pub async fn run(mut self, mut inputs: Inputs) -> Result<(), StoreError> {
        // The core has not heard what these began with.
        inputs.images.mark_changed();
        inputs.conditions.mark_changed();
        self.turn(Vec::new())?;
        loop {
            self.lease.keep();
            let core = self.clock.deadline(self.core.poll_timeout());
            let deadline = self.waiting.iter().map(|waiting| waiting.until).fold(core, std::cmp::Ord::min);
            let answers = tokio::select! {
                event = inputs.transport.recv() => {
                    let Some(event) = event else { return Ok(()) };
                    self.handle_transport_event(event);
                    self.drain_events(&mut inputs.transport);
                    Vec::new()
                }
                Some(event) = inputs.tasks.recv() => {
                    self.core.handle(self.clock.now(), Input::Task(event));
                    // When a hundred tasks start at once, their events come in bursts.
                    for _ in 1..INPUTS_PER_TURN {
                        let Ok(event) = inputs.tasks.try_recv() else { break };
                        self.core.handle(self.clock.now(), Input::Task(event));
                    }
                    Vec::new()
                }
                Ok(()) = inputs.images.changed() => {
                    let images = inputs.images.borrow_and_update().clone();
                    self.core.handle(self.clock.now(), Input::Images(images));
                    Vec::new()
                }
                Ok(()) = inputs.usage.changed() => {
                    let usage = inputs.usage.borrow_and_update().clone();
                    self.core.handle(self.clock.now(), Input::Usage(usage));
                    Vec::new()
                }
                Ok(()) = inputs.conditions.changed() => {
                    let conditions = inputs.conditions.borrow_and_update().clone();
                    self.core.handle(self.clock.now(), Input::Conditions(conditions));
                    Vec::new()
                }
                request = inputs.commands.recv() => {
                    let Some(CommandRequest { command, answer }) = request else { return Ok(()) };
                    let before = self.core.written();
                    vec![(answer, self.core.apply(self.clock.now(), command), before)]
                }
                () = self.pace.due() => {
                    self.publish();
                    continue;
                }
                () = tokio::time::sleep_until(deadline) => {
                    self.core.handle(self.clock.now(), Input::Timeout);
                    Vec::new()
                }
            };
            self.turn(answers)?;
        }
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
            TransportEvent::Message { from, bytes } => Input::Received { from, message: bytes },
            TransportEvent::Closed(_) | TransportEvent::DialFailed { refused: false, .. } => return,
            TransportEvent::SeedFailed { address, reason } => {
                return tracing::warn!(%address, %reason, "a seed cannot be reached");
            }
            // The transport has logged it; the core knows nothing of nodes without a certificate of this shoal.
            TransportEvent::Refused { .. } => return,
        };
        self.core.handle(self.clock.now(), input);
    }

    /// Carries out all that the core wants: first what must be durable, with one fsync, then the rest.
    fn turn(&mut self, answers: Vec<PendingAnswer>) -> Result<(), StoreError> {
        let (mut records, mut orders, mut others) = (Vec::new(), Vec::new(), Vec::new());
        while let Some(action) = self.core.poll() {
            match action {
                Action::Persist(record) => records.push(record),
                Action::Task(order) => orders.push(order),
                other => others.push(other),
            }
        }
        // Operators and the executor read the views at once. That they are late is known before any peer hears more.
        let is_awaited = !answers.is_empty() || !orders.is_empty();
        let publishes = !self.core.has_views() && (is_awaited || self.pace.allows(tokio::time::Instant::now()));
        let durable = self.persist(&records);
        if durable.is_ok() {
            others.into_iter().for_each(|action| self.execute(action));
        }
        let (write, until) = (self.core.written(), tokio::time::Instant::now() + CONFIRM_MAX);
        for (sender, answer, before) in answers {
            let failed = durable.as_ref().err().map(|error| ApplyError::Store(error.to_string()));
            match failed.map_or_else(|| answer.map_err(ApplyError::from), Err) {
                Ok(receipt) => {
                    self.waiting.push(UnconfirmedCommand {
                        sender,
                        receipt,
                        writes: write.min(before + 1)..=write,
                        until,
                    });
                }
                // The operator may have gone away.
                Err(error) => drop(sender.send(Err(error))),
            }
        }
        durable?;
        // Before orders and answers: the executor judges an order by the views, and an operator who has created a
        // network creates a service in it at once.
        if publishes {
            self.publish();
        }
        for order in orders {
            // The executor lives as long as the node; at the end its work is not needed.
            let _ = self.tasks.send(order);
        }
        self.confirm();
        Ok(())
    }

    /// Answers the commands that another node has on its disk, that no other node can have, or that waited long
    /// enough.
    fn confirm(&mut self) {
        if self.waiting.is_empty() {
            return;
        }
        let (now, others_up) = (tokio::time::Instant::now(), self.core.others_up_count());
        let others = self.core.others_count();
        for waiting in std::mem::take(&mut self.waiting) {
            let copies = waiting.writes.clone().map(|write| self.core.copies(write)).min().unwrap_or_default();
            if copies == 0 && others_up > 0 && now < waiting.until {
                self.waiting.push(waiting);
            } else {
                // The operator may have gone away; the command stands.
                let _ = waiting.sender.send(Ok(Applied { receipt: waiting.receipt, copies, others_up, others }));
            }
        }
    }

    fn persist(&mut self, records: &[Vec<u8>]) -> Result<(), StoreError> {
        if records.is_empty() {
            return Ok(());
        }
        let (store, core) = (&mut self.store, &self.core);
        tokio::task::block_in_place(|| {
            store.append(records)?;
            if store.should_rewrite() { store.rewrite(&core.snapshot()) } else { Ok(()) }
        })
    }

    fn execute(&self, action: Action) {
        match action {
            Action::Persist(_) | Action::Task(_) => unreachable!("taken out above"),
            Action::Send { to, message } => self.transport.send(to, message),
            Action::Notify(event) => crate::telemetry::notify(&event, &self.core),
        }
    }

    fn publish(&mut self) {
        let begun = tokio::time::Instant::now();
        let views = self.core.shared_views();
        let took = begun.elapsed();
        self.views.send_replace(views);
        self.pace.computed(begun, took);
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
    use shoal_cluster::{Command, Config, NodeId};

    use super::*;
    use crate::store::DataDirectory;
    use crate::transport::tests::Node;

    /// An executor that is quicker than the driver: it reads the views the moment that it is woken.
    struct Quick(watch::Receiver<Arc<Views>>, OnceLock<usize>);

    impl Wake for Quick {
        fn wake(self: Arc<Self>) {
            self.1.get_or_init(|| self.0.borrow().services.len());
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_order_is_never_ahead_of_the_views() {
        let (folder, clock, name) = (tempfile::tempdir().unwrap(), Clock::start(), |text| Name::new(text).unwrap());
        let (store, _) = Store::open(&DataDirectory::open(folder.path()).unwrap(), [3; 32]).unwrap();
        let meta = NodeMeta::new(name("one"), ([127, 0, 0, 1], 7946).into(), Role::Manager);
        let config = Config::new([3; 32], 1, meta, Vec::new(), HashSigner::manager());
        let mut core = Cluster::restore(NodeId([1; 32]), config, [1; 32], clock.now(), std::iter::empty()).unwrap();
        core.handle(clock.now(), Input::Task(TaskEvent::Recovered(Vec::new())));
        let ((tasks, mut orders), lease) = (mpsc::unbounded_channel(), Lease::new(folder.path().join("lease")));
        let (mut driver, views) = Driver::new(core, clock, store, Node::founder().transport, tasks, lease);

        let executor = Arc::new(Quick(views, OnceLock::new()));
        assert!(orders.poll_recv(&mut Context::from_waker(&Waker::from(Arc::clone(&executor)))).is_pending());
        let task = TaskSpec::new(ImageRef { reference: "web".to_owned(), digest: None });
        driver.core.apply(clock.now(), Command::CreateService(ServiceSpec::new(name("web"), 1, task))).unwrap();
        driver.turn(Vec::new()).unwrap();
        assert_eq!(executor.1.get(), Some(&1));
    }
}
