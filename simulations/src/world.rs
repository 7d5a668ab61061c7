//! The simulated world: one event queue in virtual time, and the effect of each event on the nodes.
//!
//! [`turns`] is each node's driver, which passes inputs to the core and carries out its actions. [`faults`] carries
//! out the steps of a script.

mod admission;
mod binaries;
mod executor;
mod faults;
mod forgery;
mod journal;
mod operator;
mod shutdown;
mod silent_hosts;
mod tasks;
mod turns;

pub(crate) use executor::PathChecks;
pub(crate) use faults::{FUTURE_KIND, kept_out};

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::{Duration, Instant};

use shoal_cluster::plan::placement::NodeInput;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::seed::Stream;
use shoal_cluster::{
    Cluster, Command, CommandError, Input, NodeId, Receipt, RestoreError, ServiceId, TaskEvent, TaskId,
};

use crate::checkers::fenced::LEASE;
use crate::checkers::watch::Watch;
use crate::daemon::Daemon;
use crate::disk::Disk;
use crate::network::Network;
use crate::node::{Node, StartError};
use crate::options::{Options, Sabotage, seed_bytes};
use crate::steps::{self, Noted};
use crate::trace::Trace;
use crate::workload::Ledger;

/// How long a host takes to reset connections after a process has died, in microseconds.
const RESET_US: u64 = 2_000;
/// How soon a daemon that failed to start is started again.
const RETRY: Duration = Duration::from_secs(1);
/// A core is considered stuck if this many events happen without virtual time advancing.
const INSTANT_EVENTS_MAX: u64 = 1_000_000;
/// How many past messages are kept for replay.
const REMEMBERED: usize = 256;

/// Something that happens at a point of virtual time.
#[derive(Clone, Debug)]
enum Event {
    /// A message arrives.
    Deliver { from: usize, to: usize, bytes: Vec<u8> },
    /// A timeout that a core requested is due.
    Timer { node: usize, run: u64 },
    /// A node learns that its connection to another is lost.
    Lost { node: usize, run: u64, peer: usize },
    /// A node checks the hosts of its suspects.
    HostCheck { node: usize, run: u64 },
    /// A daemon checks whether it has the image and the files of a task.
    Prepared { node: usize, run: u64, ordered_us: u64, order: Box<shoal_cluster::TaskOrder> },
    /// A container has started.
    Started { node: usize, id: TaskId },
    /// A container writes its first files.
    Write { node: usize, id: TaskId },
    /// A container has exited, by itself or on request.
    Ended { node: usize, id: TaskId, exit_code: Option<i32>, error: &'static str },
    /// A node that is down starts again.
    Restart { node: usize },
    /// A node goes down.
    Stop { node: usize, power: bool },
    /// The lease of fenced containers expires, unless their crashed or paused daemon has come back.
    Lease { node: usize, run: u64, paused_until_us: u64 },
    /// A node learns that a container exited some time ago.
    Gone { node: usize, id: TaskId },
    /// A node leaves after handing over its tasks.
    Leave { node: usize, back_ms: u64 },
    /// An orderly shutdown continues.
    ShutDown { node: usize, run: u64, stage: shutdown::Stage, off_for: Option<Duration> },
    /// A paused node resumes.
    Resume { node: usize },
    /// The machine of a removed node joins as a new node.
    RejoinAsNewNode { node: usize },
}

/// An event's position in the queue: by time, then by order of creation.
type Key = Reverse<(u64, u64)>;

/// The whole simulated world.
#[derive(Clone, Debug)]
pub struct World {
    pub(crate) options: Options,
    pub(crate) at_us: u64,
    pub(crate) nodes: Vec<Node>,
    pub(crate) network: Network,
    pub(crate) trace: Trace,
    pub(crate) ledger: Ledger,
    pub(crate) watch: Watch,
    /// The counters of the report. Their names are only labels, so no decision may depend on them.
    counts: BTreeMap<&'static str, u64>,
    pub(crate) healed: bool,
    /// Until when some node may be missing reports. This is the heal, if any step
    /// [may have hidden reports](crate::step::Step::may_hide_reports).
    hidden_until_us: u64,
    /// For the service that the `steps` command watches: its events, and the fewest slots that ran.
    pub(crate) noted: Option<(ServiceId, Vec<Noted>, usize)>,
    /// Nodes that have not joined yet.
    pub(crate) kept_out: BTreeSet<usize>,
    /// The nodes that joined a running cluster with a released core, unless a manager knew them when it raised the
    /// format.
    latecomers: BTreeSet<NodeId>,
    queue: BinaryHeap<(Key, usize)>,
    /// The queued events, and the indexes of the unused entries.
    events: Vec<Option<Event>>,
    free: Vec<usize>,
    made: u64,
    /// Events that have happened at this instant.
    instant_events: u64,
    journal: Option<journal::Journal>,
    disks: Stream,
    containers: Stream,
    delays: Stream,
    index: BTreeMap<NodeId, usize>,
    /// The events that paused nodes will process when they resume, in order.
    held: BTreeMap<usize, Vec<Event>>,
    /// A sample of past messages, kept for replay.
    remembered: Vec<(usize, usize, Vec<u8>)>,
    /// The images with [`crate::workload::Flaw::ExitOnce`] that have failed in each service.
    failed_once: BTreeSet<(ServiceId, String)>,
    /// When progress was last printed, in real time.
    pub(crate) progress_printed: Instant,
}

/// Creates the disk of machine number `index`.
fn disk(options: &Options, disks: &mut Stream, index: usize) -> Disk {
    let lying = options.sabotage == Some(Sabotage::LoseRecords);
    let random = Stream::new(&[disks.next() as u8; 32], &format!("disk {index}"));
    Disk::new(lying, options.compact_above, random)
}

impl World {
    /// Creates a world and schedules the start of its nodes, one shortly after the other. The nodes in `kept_out`
    /// start only when a step lets them join.
    pub(crate) fn new(options: Options, kept_out: BTreeSet<usize>) -> Self {
        let mut disks = options.stream("disks");
        let nodes: Vec<Node> =
            (0..options.nodes).map(|index| Node::new(index, &options, disk(&options, &mut disks, index))).collect();
        let latecomers = kept_out.iter().map(|node| nodes[*node].id).collect();

        let mut world = Self {
            at_us: 0,
            network: Network::new(&options),
            trace: Trace::default(),
            ledger: Ledger::default(),
            watch: Watch::default(),
            counts: BTreeMap::new(),
            healed: false,
            hidden_until_us: 0,
            noted: None,
            kept_out,
            latecomers,
            queue: BinaryHeap::new(),
            events: Vec::new(),
            free: Vec::new(),
            made: 0,
            instant_events: 0,
            progress_printed: Instant::now(),
            journal: journal::Journal::from_environment(),
            disks,
            containers: options.stream("containers"),
            delays: options.stream("delays"),
            index: nodes.iter().enumerate().map(|(index, node)| (node.id, index)).collect(),
            held: BTreeMap::new(),
            remembered: Vec::new(),
            failed_once: BTreeSet::new(),
            nodes,
            options,
        };

        // All nodes start within ten seconds, however many there are.
        let spacing = Duration::from_millis(100).min(Duration::from_secs(10) / world.nodes.len().max(1) as u32);
        for node in 0..world.nodes.len() {
            if !world.kept_out.contains(&node) {
                world.queue_at(spacing * node as u32, Event::Restart { node });
            }
        }
        world
    }

    /// Runs until `end`, in microseconds of virtual time.
    pub(crate) fn run_until(&mut self, end_us: u64) {
        self.run_while(end_us, |_| true);
    }

    /// Like [`Self::run_until`], but returns after the first event that may have changed a container.
    pub(crate) fn run_until_change(&mut self, end_us: u64) {
        let changes = |world: &Self| world.nodes.iter().map(|node| node.containers.changes).sum::<u64>();
        let before = changes(self);
        self.run_while(end_us, |world| changes(world) == before);
    }

    fn run_while(&mut self, end_us: u64, holds: impl Fn(&Self) -> bool) {
        while let Some(&(Reverse((at_us, _)), slot)) = self.queue.peek() {
            if at_us > end_us {
                break;
            }
            self.queue.pop();
            self.instant_events = if at_us == self.at_us { self.instant_events + 1 } else { 0 };
            assert!(self.instant_events < INSTANT_EVENTS_MAX, "virtual time is stuck at {at_us} us");

            self.at_us = at_us;
            self.network.topology.now_us = at_us;
            self.free.push(slot);
            if let Some(event) = self.events[slot].take() {
                self.happen(event);
            }
            if !holds(self) {
                return;
            }
        }
        self.at_us = end_us;
        self.network.topology.now_us = end_us;
    }

    /// Ends all faults: repairs the network and restarts every node that is down or away.
    pub(crate) fn heal(&mut self) {
        self.healed = true;
        self.hidden_until_us = self.hidden_until_us.min(self.at_us);
        self.network.heal();
        self.kept_out.clear();
        self.upgrade_readers();

        for node in 0..self.nodes.len() {
            self.nodes[node].heal(self.at_us);
            self.resume(node);
            self.rejoin_as_new_node(node);
            self.nodes[node].timer_us = None;
            self.queue_timer(node);
            // Restart a node that was about to leave.
            if self.nodes[node].daemon.as_ref().is_some_and(Daemon::is_leaving) {
                self.stop_node(node, true);
            }
            if self.nodes[node].install(false) {
                self.stop_node(node, false);
            }
            if !self.nodes[node].is_up() {
                self.queue_at(Duration::ZERO, Event::Restart { node });
            }
        }
    }

    /// Sends an operator's command to a node. Returns `None` if the node is down, removed or demoted, or if it crashed
    /// before it could respond.
    pub(crate) fn command(&mut self, node: usize, command: Command) -> Option<Result<Receipt, CommandError>> {
        self.trace.record(self.at_us, node, "command", format!("{command:?}").as_bytes());
        self.count("commands");

        let run = self.nodes[node].run;
        let now = self.nodes[node].now(self.at_us);
        let answer = self.nodes[node].daemon.as_mut()?.apply(now, command);
        self.drain(node);

        let survived = self.nodes[node].is_up() && self.nodes[node].run == run;
        let has_no_term = answer == Err(CommandError::NotManager) && self.revokes();
        survived.then_some(answer).filter(|answer| *answer != Err(CommandError::Removed) && !has_no_term)
    }

    /// Records an event of the watched rollout.
    pub(crate) fn note(&mut self, node: usize, service: ServiceId) {
        let Some((id, ..)) = self.noted.as_ref().filter(|(id, ..)| *id == service) else { return };
        let runs = steps::running(self, *id).len();
        let violation = steps::canary::violation(self, node, service);
        self.ledger.violations.extend(violation);
        if let Some((_, noted, least)) = &mut self.noted {
            noted.push(Noted { at_us: self.at_us, node });
            *least = runs.min(*least);
        }
    }

    /// Adds a new machine that joins the cluster.
    pub(crate) fn admit(&mut self, predicted: &NodeInput) {
        let node = self.nodes.len();
        let disk = disk(&self.options, &mut self.disks, node);
        let contact = self.nodes.iter().find(|node| node.is_up()).unwrap_or(&self.nodes[0]);
        let contact = (contact.id, contact.address());

        self.nodes.push(Node::joining(node, predicted, contact, disk));
        self.network.admit();
        self.index.insert(predicted.id, node);
        self.queue_at(Duration::ZERO, Event::Restart { node });
    }

    /// Returns `true` if any step so far [may have hidden reports](crate::step::Step::may_hide_reports).
    pub(crate) fn may_have_hidden_reports(&self) -> bool {
        self.hidden_until_us > 0
    }

    /// Returns `true` if a step has yet to stop a node. A node that flaps may continue to do so after the heal.
    pub(crate) fn has_pending_stops(&self) -> bool {
        self.events.iter().any(|event| matches!(event, Some(Event::Stop { .. })))
    }

    /// Increments a counter of the report.
    pub(crate) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Returns the counters of the report.
    pub(crate) fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.counts.iter().map(|(what, count)| (*what, *count))
    }

    /// Returns the running current cores with their node indexes. Released cores are left out.
    pub(crate) fn up(&self) -> impl Iterator<Item = (usize, &Cluster)> {
        self.nodes.iter().enumerate().filter_map(|(index, node)| Some((index, node.core()?)))
    }

    /// Returns `true` if this sabotage is enabled and applies to this node.
    fn sabotaged(&self, node: usize, sabotage: Sabotage) -> bool {
        self.options.sabotage == Some(sabotage) && node + 1 == self.nodes.len()
    }

    fn queue_at(&mut self, delay: Duration, event: Event) {
        self.made += 1;
        let at_us = self.at_us + delay.as_micros() as u64;
        let slot = self.free.pop().unwrap_or(self.events.len());
        if slot == self.events.len() {
            self.events.push(None);
        }
        self.events[slot] = Some(event);
        self.queue.push((Reverse((at_us, self.made)), slot));
    }

    fn happen(&mut self, event: Event) {
        if let Some(node) = event.delayed_by()
            && self.nodes[node].paused_until_us > self.at_us
        {
            self.held.entry(node).or_default().push(event);
            return;
        }

        match event {
            Event::Deliver { from, to, bytes } => self.deliver(from, to, bytes),
            Event::Timer { node, run } => self.timer(node, run),
            Event::Lost { node, run, peer } => {
                if self.nodes[node].run == run {
                    self.input(node, Input::PeerLost(self.nodes[peer].id));
                }
            }
            Event::HostCheck { node, run } => self.check_hosts(node, run),
            Event::Prepared { node, run, ordered_us, order } => self.prepared(node, run, ordered_us, order),
            Event::Started { node, id } => self.started(node, id),
            Event::Write { node, id } => self.write_files(node, id),
            Event::Ended { node, id, exit_code, error } => self.ended(node, id, exit_code, error),
            Event::Lease { node, run, paused_until_us } => self.end_leases(node, run, paused_until_us),
            Event::Gone { node, id } => self.report_exit(node, id, Some(143), ""),
            Event::Restart { node } => self.restart(node),
            Event::Stop { node, power } => self.stop_node(node, power),
            Event::Leave { node, back_ms } => self.announce_leave(node, back_ms),
            Event::ShutDown { node, run, stage, off_for } => {
                if self.nodes[node].run == run {
                    self.continue_shutdown(node, stage, off_for);
                }
            }
            Event::RejoinAsNewNode { node } => self.rejoin_as_new_node(node),
            Event::Resume { node } => {
                if self.nodes[node].paused_until_us <= self.at_us {
                    self.resume(node);
                }
            }
        }
    }

    /// Resumes a paused node and delivers the events that it missed.
    fn resume(&mut self, node: usize) {
        self.nodes[node].paused_until_us = 0;
        for event in self.held.remove(&node).unwrap_or_default() {
            self.happen(event);
        }
    }

    fn restart(&mut self, node: usize) {
        let machine = &self.nodes[node];
        if machine.is_up() || machine.unplugged || self.kept_out.contains(&node) {
            return;
        }
        if !self.ensure_admitted(node) {
            return self.queue_at(RETRY, Event::Restart { node });
        }

        self.trace.record(self.at_us, node, "start", &[]);
        self.count("node starts");
        match self.nodes[node].start(self.at_us, &seed_bytes(self.options.seed), &self.options) {
            Ok(()) => {}
            Err(StartError::Disk) => {
                self.count("starts refused by a full disk");
                self.queue_at(RETRY, Event::Restart { node });
                return;
            }
            // A removed node no longer holds the format back, but it can still receive the record that raises it. Its
            // old release then refuses to start, and the machine stays down until it joins as a new node.
            Err(StartError::Restore(RestoreError::Format { .. })) if self.nodes[node].removed_at.is_some() => {
                self.count("starts refused by a removed node's release");
                return;
            }
            Err(StartError::Restore(error)) => {
                // A core must be able to read its own records, so this is a bug and not an injected fault.
                self.ledger.violations.push(format!("restore: node {node} cannot read its own records: {error}"));
                return;
            }
        }

        if let Err(what) = self.watch.started(&self.nodes[node]) {
            self.ledger.violations.push(format!("incarnations: node {node} {what}"));
        }

        let mut found = self.nodes[node].containers.recover();
        let unreported = self.nodes[node].containers.take_unreported();
        found.extend(unreported.iter().map(|(order, _)| (order.clone(), TaskState::Running)));
        for (order, _) in &unreported {
            self.watch.adopted(self.at_us, &self.nodes, node, order);
        }

        self.report_history(node);
        self.report_changed_volumes(node);
        if !unreported.is_empty() {
            let ids = unreported.iter().map(|(order, _)| order.id).collect();
            self.input(node, Input::Task(TaskEvent::AlreadyExited(ids)));
        }
        self.input(node, Input::Task(TaskEvent::Recovered(found)));
        for (order, exit_code) in unreported {
            self.report_exit(node, order.id, Some(exit_code), "");
        }
        self.check_new_cluster(node);
    }

    fn stop_node(&mut self, node: usize, power: bool) {
        if power {
            self.nodes[node].lost_power = true;
            self.nodes[node].is_shutting_down = false;
            for container in self.nodes[node].containers.clear() {
                self.watch.ended(self.at_us, &self.nodes, node, &container, false);
                self.record_interruption(node, container);
            }
        }
        if !self.nodes[node].is_up() {
            return;
        }

        self.trace.record(self.at_us, node, if power { "power" } else { "crash" }, &[]);
        self.count(if power { "machines that lost their power" } else { "daemons that died" });
        let machine = &mut self.nodes[node];
        machine.daemon = None;
        machine.crash_in = None;
        machine.paused_until_us = 0;
        machine.run += 1;
        let run = machine.run;

        // Containers that exited while the daemon was paused are gone, although the daemon never learns of it.
        for event in self.held.remove(&node).unwrap_or_default() {
            if matches!(event, Event::Ended { .. }) {
                self.happen(event);
            }
        }
        if !self.watch.fenced.running(&self.nodes[node]).is_empty() {
            self.queue_at(LEASE, Event::Lease { node, run, paused_until_us: 0 });
        }

        self.network.topology.set_running(node, false);
        for peer in self.network.disconnect(node) {
            // A machine without power is silent. A machine whose daemon died resets its connections.
            if !power && self.network.passes(node, peer) && !self.network.topology.crosses_nat(node, peer) {
                let run = self.nodes[peer].run;
                self.queue_at(Duration::from_micros(RESET_US), Event::Lost { node: peer, run, peer: node });
            }
        }
    }
}

impl Event {
    /// Returns the node whose pause delays this event, if any.
    fn delayed_by(&self) -> Option<usize> {
        match self {
            Self::Deliver { to, .. } => Some(*to),
            Self::Timer { node, .. } | Self::Lost { node, .. } | Self::HostCheck { node, .. } => Some(*node),
            // A pause also delays the events of the node's containers.
            Self::Prepared { node, .. }
            | Self::Started { node, .. }
            | Self::Write { node, .. }
            | Self::Ended { node, .. }
            | Self::Gone { node, .. } => Some(*node),
            Self::Lease { .. }
            | Self::Restart { .. }
            | Self::Stop { .. }
            | Self::Leave { .. }
            | Self::ShutDown { .. }
            | Self::Resume { .. }
            | Self::RejoinAsNewNode { .. } => None,
        }
    }
}
