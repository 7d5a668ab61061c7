//! The report of a run: its outcome, its measurements, and the command that reproduces it.

use core::fmt;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

use crate::checkers::assertions::{self, Assertion};
use crate::checkers::exceptions::{self, Exception};
use crate::options::{Features, Options};
use crate::script::Script;
use crate::world::World;

/// How a run ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// All checks passed and kept passing.
    Passed,
    /// An invariant was violated.
    Failed(Vec<String>),
    /// A check did not pass within its time limit.
    NoProgress(Vec<String>),
    /// The core panicked.
    Crashed(String),
}

impl Outcome {
    /// Returns the exit status for this outcome.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Passed => 0,
            Self::Failed(_) => 1,
            Self::NoProgress(_) => 3,
            Self::Crashed(_) => 4,
        }
    }

    /// Returns the outcome and the first checker that failed. Two runs fail in the same way if their kinds are equal.
    pub fn kind(&self) -> String {
        let checker = |lines: &[String]| {
            let first = lines.first().and_then(|line| line.split(':').next());
            first.unwrap_or("unknown").to_owned()
        };
        match self {
            Self::Passed => "right".to_owned(),
            Self::Failed(lines) => format!("wrong, found by {}", checker(lines)),
            Self::NoProgress(lines) => format!("no progress, found by {}", checker(lines)),
            Self::Crashed(_) => "crashed".to_owned(),
        }
    }

    fn lines(&self) -> Vec<String> {
        match self {
            Self::Passed => Vec::new(),
            Self::Failed(lines) | Self::NoProgress(lines) => lines.clone(),
            Self::Crashed(text) => vec![format!("the core panicked: {text}")],
        }
    }
}

/// The tasks that started after a node failed, and the tasks that had to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moved {
    /// How many tasks started on any node.
    pub started: u64,
    /// How many tasks ran on the failed node.
    pub needed: u64,
}

/// The results of a run.
#[derive(Clone, Debug)]
pub struct Report {
    pub options: Options,
    /// The script's file, or `None` if the steps were generated from the seed.
    pub file: Option<PathBuf>,
    needs_previous_release: bool,
    pub outcome: Outcome,
    /// The time from the heal until all checks passed.
    pub converged: Option<Duration>,
    /// The time from a node's failure until all other nodes detected it.
    pub detected: Option<Duration>,
    /// The time from a node's failure until all checks passed without the node.
    pub replaced: Option<Duration>,
    /// The tasks that started because of that failure.
    pub moved: Option<Moved>,
    /// The time from the node's return until all checks passed again.
    pub rejoined: Option<Duration>,
    /// The time from the failure of all other nodes until the survivor ran everything.
    pub survived: Option<Duration>,
    /// The bytes that a node sent per second in the stable world.
    pub idle_bytes: f64,
    /// The longest time during the fault phase that a name resolved to an exited task, in microseconds.
    pub stale_us: u64,
    /// The longest time during the fault phase that two connected nodes shared an IPv4 address, in microseconds.
    pub shared_address_us: u64,
    /// How often each kind of event happened. The names are keys in the JSON output.
    pub counts: Vec<(&'static str, u64)>,
    pub(crate) exceptions: BTreeSet<Exception>,
    assertions: BTreeSet<Assertion>,
    /// Simulated time.
    pub simulated: Duration,
    /// Real time.
    pub wall: Duration,
    /// The number of events in the trace.
    pub events: u64,
    /// The trace's hash.
    pub hash: String,
}

impl Report {
    /// Returns an empty report for a run that has not started.
    pub(crate) fn new(script: &Script) -> Self {
        Self {
            options: script.options.clone(),
            file: script.file.clone(),
            needs_previous_release: script.needs_previous_release(),
            outcome: Outcome::Passed,
            converged: None,
            detected: None,
            replaced: None,
            moved: None,
            rejoined: None,
            survived: None,
            idle_bytes: 0.0,
            stale_us: 0,
            shared_address_us: 0,
            counts: Vec::new(),
            exceptions: BTreeSet::new(),
            assertions: BTreeSet::new(),
            simulated: Duration::ZERO,
            wall: Duration::ZERO,
            events: 0,
            hash: String::new(),
        }
    }

    /// Returns the report of a run in which the core panicked with this message.
    pub fn crashed(script: &Script, text: String) -> Self {
        Self { outcome: Outcome::Crashed(text), ..Self::new(script) }
    }

    /// Copies the world's counters into the report.
    pub(crate) fn close(&mut self, world: &World) {
        self.counts = world.counts().collect();
        self.exceptions = exceptions::take();
        self.assertions = assertions::take();
        let network = &world.network;
        self.counts.extend([
            ("containers started", world.ledger.containers_started),
            ("writes tried", world.ledger.tried),
            ("writes acknowledged", world.ledger.acknowledged),
            ("messages sent", network.sent.0),
            ("bytes sent", network.sent.1),
            ("messages lost", network.lost),
            ("messages doubled", network.doubled),
            ("messages cut short", network.truncated),
        ]);

        self.simulated = Duration::from_micros(world.at_us);
        self.events = world.trace.events();
        self.hash = world.trace.hash();
    }

    /// Returns the measured times. The names are keys in the JSON output.
    pub fn times(&self) -> [(&'static str, Option<Duration>); 7] {
        [
            ("converged after heal", self.converged),
            ("loss of a node known to all", self.detected),
            ("loss of a node made good", self.replaced),
            ("return of a node made good", self.rejoined),
            ("the last node runs everything", self.survived),
            ("oldest stale answer under faults", Some(Duration::from_micros(self.stale_us))),
            ("longest shared IPv4 address", Some(Duration::from_micros(self.shared_address_us))),
        ]
    }

    /// Returns the simulated time of all nodes together, in hours.
    pub fn node_hours(&self) -> f64 {
        self.simulated.as_secs_f64() * self.options.nodes as f64 / 3_600.0
    }

    /// Returns the command that reproduces the run.
    pub fn repeat(&self) -> String {
        let mut start = "cargo run --profile simulation -p shoal-simulations".to_owned();
        if self.needs_previous_release {
            start += " --features previous";
        }
        start += " --";
        if let Some(file) = &self.file {
            return format!("{start} replay {}", file.display());
        }

        let Options { seed, nodes, faults, shares, sabotage, .. } = &self.options;
        let mut command = format!("{start} run --seed {seed} --nodes {nodes}");
        if *faults != Options::draw(*seed, *nodes).faults {
            let names: Vec<String> = faults.iter().map(|fault| fault.name()).collect();
            command += &format!(" --faults {}", if names.is_empty() { "none".to_owned() } else { names.join(",") });
        }
        command += match self.options.features {
            Features::Basic => " --features basic",
            Features::Drawn => "",
            Features::All => " --features all",
        };
        if self.options.slot_volumes {
            command += " --slot-volumes";
        }
        if self.options.current_only {
            command += " --current-only";
        }
        if *shares {
            command += " --shares";
        }
        if self.options.schedules {
            command += " --schedules";
        }
        if let Some(value) = sabotage.as_ref().and_then(clap::ValueEnum::to_possible_value) {
            command += &format!(" --sabotage {}", value.get_name());
        }
        command
    }

    pub fn json(&self) -> Value {
        let times = self.times().into_iter().filter_map(|(name, time)| Some((name.to_owned(), time?.as_secs_f64())));
        let counts = self.counts.iter().map(|(name, count)| ((*name).to_owned(), *count));
        json!({
            "seed": self.options.seed,
            "nodes": self.options.nodes,
            "faults": self.options.faults,
            "outcome": self.outcome.kind(),
            "found": self.outcome.lines(),
            "seconds": times.collect::<std::collections::BTreeMap<_, _>>(),
            "moved": self.moved.map(|moved| json!({"started": moved.started, "needed": moved.needed})),
            "idle_bytes_per_node_second": self.idle_bytes,
            "counts": counts.collect::<std::collections::BTreeMap<_, _>>(),
            "assertions": self.assertions,
            "simulated_seconds": self.simulated.as_secs_f64(),
            "wall_seconds": self.wall.as_secs_f64(),
            "events": self.events,
            "trace": self.hash,
        })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds =
            |time: Option<Duration>| time.map_or("-".to_owned(), |time| format!("{:.2}s", time.as_secs_f64()));
        write!(
            f,
            "seed {:>6}  {}  converged {:>7}  detected {:>7}  replaced {:>7}  rejoined {:>7}  events {:>8}  trace {}",
            self.options.seed,
            match &self.outcome {
                Outcome::Passed => "passed",
                Outcome::Failed(_) => "FAILED",
                Outcome::NoProgress(_) => "NO PROGRESS",
                Outcome::Crashed(_) => "CRASHED",
            },
            seconds(self.converged),
            seconds(self.detected),
            seconds(self.replaced),
            seconds(self.rejoined),
            self.events,
            self.hash,
        )?;

        for line in self.outcome.lines() {
            write!(f, "\n    {line}")?;
        }
        Ok(())
    }
}
