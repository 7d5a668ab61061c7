//! Measures the CPU time, memory and traffic of one core in a simulated cluster with 20,000 tasks.
//!
//! `cargo bench -p shoal-cluster --bench scale [NODES]...` prints a table. See
//! `docs/internals/testing.md#one-node-at-scale`.

#![allow(clippy::disallowed_types, clippy::print_stdout, reason = "a benchmark measures time and prints")]
#![allow(clippy::unwrap_used, reason = "a panic fails the benchmark")]

mod peers;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant as Wall};

use shoal_cluster::{Action, Cluster, Input, Instant, Now, TaskCommand, TaskEvent, Views};

use self::peers::{MEASURED, Peers, REPLICAS, SERVICES};

const TICKS_PER_SECOND: usize = 10;
/// The simulated duration of each phase.
const SECONDS: usize = 30;
/// The overhead of one message: its length, and the headers of yamux, TLS, TCP and IPv4.
const FRAMING_BYTES: usize = 90;

#[derive(Clone, Copy, PartialEq)]
enum Load {
    Idle,
    /// Every peer reports a new resource usage every 30 s, which is as often as a daemon can.
    Usage,
    /// In addition, one command per second starts or stops a task.
    Commands,
}

#[derive(Default)]
struct Cost {
    core: Duration,
    views: Duration,
    sent_bytes: usize,
    received_bytes: usize,
}

struct World {
    now: Now,
    core: Cluster,
    peers: Peers,
    /// The views that a daemon would hold, their time, and the change counter of the reports in them.
    views: Arc<Views>,
    views_at: Instant,
    report_changes: u64,
    cost: Cost,
}

impl World {
    fn new(nodes: usize) -> Self {
        let now = Now { mono: Instant::from_micros(1_000_000), wall_ms: 1_700_000_000_000 };
        let (peers, records) = Peers::new(now, nodes);
        let mut core = peers::start(now, MEASURED, records);
        let views = core.shared_views();

        let mut world = Self { now, core, peers, views, views_at: now.mono, report_changes: 0, cost: Cost::default() };
        world.handle(vec![Input::Task(TaskEvent::Recovered(Vec::new()))]);
        world
    }

    /// Passes inputs to the measured core, followed by all responses to its actions.
    fn handle(&mut self, inputs: Vec<Input>) {
        let mut inputs = VecDeque::from(inputs);
        while let Some(input) = inputs.pop_front() {
            if let Input::Received { message, .. } = &input {
                self.cost.received_bytes += message.len() + FRAMING_BYTES;
            }
            self.cost.core += cpu_time(|| self.core.handle(self.now, input));

            while let Some(action) = self.core.poll() {
                match action {
                    Action::Send { to, message } => {
                        self.cost.sent_bytes += message.len() + FRAMING_BYTES;
                        inputs.extend(self.peers.receive(self.now, to, message));
                    }
                    Action::Task(command) => inputs.extend(execute(command).into_iter().map(Input::Task)),
                    Action::Persist(_) | Action::Notify(_) => {}
                }
            }
        }
    }

    fn run(&mut self, seconds: usize, load: Load) -> Cost {
        for tick in 0..seconds * TICKS_PER_SECOND {
            let step_ms = 1_000 / TICKS_PER_SECOND as u64;
            self.now =
                Now { mono: self.now.mono + Duration::from_millis(step_ms), wall_ms: self.now.wall_ms + step_ms };
            if self.core.poll_timeout() <= self.now.mono {
                self.handle(vec![Input::Timeout]);
            }

            if load != Load::Idle {
                self.peers.report_usage(self.now, tick, 30 * TICKS_PER_SECOND);
            }
            if load == Load::Commands && tick % TICKS_PER_SECOND == 0 {
                self.peers.scale(self.now, tick / TICKS_PER_SECOND);
            }
            self.peers.follow(self.now, self.core.plan());
            let announcements = self.peers.announce(self.now);
            self.handle(announcements);
            self.refresh_views();
        }
        std::mem::take(&mut self.cost)
    }

    /// Computes the views at once for a command or a new plan, and otherwise at the intervals of the daemon's driver.
    fn refresh_views(&mut self) {
        let published = &self.views.agreement;
        let is_urgent = published.intent != self.core.intent().digest() || published.plan != self.core.plan().digest;
        let seconds = if self.report_changes == self.core.reports().changes() { 5 } else { 1 };

        if is_urgent || self.now.mono.since(self.views_at) >= Duration::from_secs(seconds) {
            self.cost.views += cpu_time(|| self.views = self.core.shared_views());
            self.views_at = self.now.mono;
            self.report_changes = self.core.reports().changes();
        }
    }

    /// Fails unless the measured core has kept up with the cluster.
    fn check(&mut self, nodes: usize) {
        self.run(3, Load::Idle);
        self.peers.assert_agreement(&self.core);
        assert_eq!(self.core.others_up_count(), nodes - 1);

        let tasks = SERVICES * REPLICAS as usize;
        assert_eq!(self.views.names.services.values().flatten().count(), tasks);
        assert_eq!(self.views.tasks.iter().filter(|task| task.desired).count(), tasks);
    }
}

/// Returns the events of a container that starts and stops immediately.
fn execute(command: TaskCommand) -> Vec<TaskEvent> {
    match command {
        TaskCommand::Prepare(order) => vec![TaskEvent::Prepared(order.id)],
        TaskCommand::Start(order) => vec![TaskEvent::Starting(order.id), TaskEvent::Running(order.id)],
        TaskCommand::Stop(id) | TaskCommand::Drain(id) => {
            vec![TaskEvent::Ended { id, exit_code: Some(0), error: String::new() }]
        }
        TaskCommand::Remove(_) => Vec::new(),
    }
}

/// Returns how long `work` takes, without the time for which this thread waits for a processor.
fn cpu_time(work: impl FnOnce()) -> Duration {
    let waited_before = waited();
    let begun = Wall::now();
    work();
    begun.elapsed().saturating_sub(waited().saturating_sub(waited_before))
}

fn waited() -> Duration {
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    Duration::from_nanos(statistics.split(' ').nth(1).unwrap().parse().unwrap())
}

/// Returns the peak memory of this process, which includes the simulated peers.
fn peak_mebibytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let kibibytes = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap();
    kibibytes.parse::<usize>().unwrap() / 1_024
}

fn main() {
    let mut sizes: Vec<usize> = std::env::args().filter_map(|argument| argument.parse().ok()).collect();
    if sizes.is_empty() {
        sizes = vec![100, 1_000];
    }

    println!("nodes  load           core, %  views, %  sent, kB/s  received, kB/s  peak, MiB");
    for nodes in sizes {
        let mut world = World::new(nodes);
        // A new node reports its stability after 30 s.
        world.run(40, Load::Idle);

        for (name, load) in [("idle", Load::Idle), ("usage reports", Load::Usage), ("1 command/s", Load::Commands)] {
            let cost = world.run(SECONDS, load);
            world.check(nodes);

            let [core, views] = [cost.core, cost.views].map(|time| 100.0 * time.as_secs_f64() / SECONDS as f64);
            let [sent, received] = [cost.sent_bytes, cost.received_bytes].map(|bytes| (bytes / SECONDS) as f64 / 1e3);
            let peak = peak_mebibytes();
            println!("{nodes:>5}  {name:<13} {core:>8.2} {views:>9.2} {sent:>11.1} {received:>15.1} {peak:>10}");
        }
    }
}
