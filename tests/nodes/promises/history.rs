//! The record of one case: what the operator did, what went wrong, and what users could observe.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Every release, secret and row of a case has its own number.
pub(super) type Number = u32;
pub(super) type Rows = BTreeSet<Number>;
/// An event, with the time since the case began.
pub(super) type Entry = (Duration, Event);

/// The services of the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// A stateless service behind HTTPS, with a config and a secret.
    Web,
    /// A writer on a named volume.
    Database,
    /// Two writers on one host path.
    Files,
    /// A writer on a host path of the node that has the database.
    Directory,
    /// A writer on its image's `VOLUME`, also on that node.
    Anonymous,
    /// A writer on a share.
    Share,
    Job,
}

impl Role {
    pub(super) const ALL: [Self; 7] =
        [Self::Web, Self::Database, Self::Files, Self::Directory, Self::Anonymous, Self::Share, Self::Job];
    pub(super) const WRITERS: [Self; 5] = [Self::Database, Self::Files, Self::Directory, Self::Anonymous, Self::Share];
    /// The writers whose data is lost for good with the database's node.
    pub(super) const WITHOUT_BACKUP: [Self; 2] = [Self::Directory, Self::Anonymous];

    pub(super) fn service(self) -> &'static str {
        match self {
            Self::Web => "shop_web",
            Self::Database => "data_db",
            Self::Files => "data_files",
            Self::Directory => "data_dir",
            Self::Anonymous => "data_image",
            Self::Share => "data_share",
            Self::Job => "data_job",
        }
    }
}

/// The parts of a release that a task can see. A deployment gives all of them the number of the release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    pub(super) image: Number,
    pub(super) config: Number,
    pub(super) setting: Number,
}

impl Version {
    pub(super) fn of(release: Number) -> Self {
        Self { image: release, config: release, setting: release }
    }
}

/// A container, as its own process describes it.
#[derive(Clone, Debug)]
pub(super) struct Task {
    pub(super) id: usize,
    pub(super) role: Role,
    pub(super) node: String,
    pub(super) slot: u32,
    pub(super) version: Version,
    pub(super) secret: Number,
    pub(super) rows: Rows,
}

/// What a command asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// A command whose result no rule looks at, except for its exit status.
    Other,
    /// Deploys a release that works, and waits for it.
    Deploy(Number),
    /// Deploys a release that never serves, with the failure action `pause`.
    DeployAndPause(Number),
    /// Deploys a release that never serves, with the failure action `rollback`.
    DeployAndRollBack(Number),
    /// Starts a canary that nobody promotes.
    Canary(Number),
    UpdateImage(Number),
    Scale(u32),
    RollBackService,
    RollBackStack,
    RotateSecret(Number),
    UseSpareSecret,
    RemoveSpareSecret,
    KeepAllBackups,
    BackUpRows,
    BackUpCluster,
    /// Backs up the cluster while only workers are missing.
    BackUpWithoutWorkers,
    RemoveDatabase,
    /// Brings back the removed service of the database.
    RestoreDatabase,
    RestoreRows,
    /// Starts the database with an empty volume.
    DiscardRows,
    RestoreCluster,
    /// Drains a node without `--force`, although data would stay behind on that node.
    LeaveDataBehind,
}

/// A command that has ended.
#[derive(Clone, Debug)]
pub(super) struct Command {
    pub(super) node: String,
    pub(super) line: String,
    pub(super) request: Request,
    /// The length of the history when the command began.
    pub(super) began: usize,
    /// If the node was cut off from all other nodes, the length of the history that it can know.
    pub(super) cut_off_at: Option<usize>,
    /// Whether the manual lets the operator count on this command.
    pub(super) is_required: bool,
    pub(super) has_succeeded: bool,
    /// Whether the operator has given up waiting for the command.
    pub(super) has_timed_out: bool,
    pub(super) output: String,
}

/// The points of a case at which the cluster has had time to settle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Moment {
    /// The fault still lasts, so the operator sees only some nodes. At all later moments, nothing is broken.
    Faulty,
    Healed,
    BackedUp,
    TasksKilled,
    RolledBack,
    Restored,
}

/// A problem that `shoal status` lists, or that an alert reports.
#[derive(Clone, Debug)]
pub(super) struct Problem {
    /// The code from the troubleshooting guide.
    pub(super) code: String,
    pub(super) subject: String,
    /// The summary and the cause.
    pub(super) text: String,
}

impl Problem {
    pub(super) fn names(&self, object: &str) -> bool {
        let mut words = self.text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
        self.subject == object || words.any(|word| word == object)
    }
}

/// A message to the cluster's alert receiver.
#[derive(Clone, Debug)]
pub(super) struct Alert {
    /// An alert and its resolution have the same ID.
    pub(super) id: String,
    pub(super) is_firing: bool,
    pub(super) sender: String,
    pub(super) problem: Problem,
}

/// Everything that a user can see at one moment.
#[derive(Clone, Debug)]
pub(super) struct Observation {
    pub(super) moment: Moment,
    /// See [`Command::cut_off_at`].
    pub(super) cut_off_at: Option<usize>,
    /// The tasks that serve on the nodes that the operator reaches.
    pub(super) tasks: Vec<Task>,
    /// The release in the label of the web service.
    pub(super) label: Option<Number>,
    pub(super) has_spare_secret: bool,
    /// The problems that `shoal status` lists.
    pub(super) problems: Vec<Problem>,
    /// The concurrent writes to the web service that `shoal conflicts` shows.
    pub(super) conflicts: Vec<Version>,
    /// The requests to HTTPS and DNS that got no answer, or an answer from something other than the tasks.
    pub(super) failed_requests: Vec<String>,
    /// The requests from outside the cluster that got an answer, although the operator has restricted their port.
    pub(super) intrusions: Vec<String>,
}

impl Observation {
    pub(super) fn tasks_of(&self, role: Role) -> impl Iterator<Item = &Task> {
        self.tasks.iter().filter(move |task| task.role == role)
    }

    /// Returns the problem of a service that has this code.
    pub(super) fn problem(&self, role: Role, code: &str) -> Option<&Problem> {
        self.problems.iter().find(|problem| problem.subject == role.service() && problem.code == code)
    }
}

#[derive(Clone, Debug)]
pub(super) enum Event {
    /// Something that happened to a machine, for the reader of the timeline.
    Note(String),
    FaultBegins,
    Command(Command),
    /// A task has begun to serve.
    Started(Task),
    Stopped(Task),
    /// A task has exited before it served.
    FailedToStart(Task),
    /// The nodes that run and are connected to the network, from now on.
    Connected(BTreeSet<String>),
    /// A machine has booted while all others were off, so nobody could send an alert until now.
    FirstMachineBooted,
    /// No manager is left that could send an alert.
    AllMachinesLost,
    Alert(Alert),
    /// A task has synced a row to its disk.
    Wrote(Task, Number),
    /// The disk with the database went back to an earlier state.
    DiskWentBack,
    /// The operator is about to give up the data of a writer with `--force`.
    DataGivenUp(Role),
    /// Something did not happen within the time that the manual allows.
    Outage(String),
    Observed(Observation),
    /// The rows in each backup that `shoal backup snapshots` lists for a target.
    Backups(&'static str, BTreeMap<String, Rows>),
    /// The releases whose images some node could start.
    Images(BTreeSet<Number>),
}

/// A list of events, to which several threads append.
#[derive(Clone)]
pub(super) struct History {
    began: Instant,
    entries: Arc<Mutex<Vec<Entry>>>,
}

impl History {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), entries: Arc::default() }
    }

    pub(super) fn record(&self, event: Event) {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).push((self.began.elapsed(), event));
    }

    pub(super) fn note(&self, text: String) {
        self.record(Event::Note(text));
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    pub(super) fn events(&self) -> Vec<Event> {
        self.entries().into_iter().map(|(_, event)| event).collect()
    }

    /// Returns the events with the time at which each was recorded.
    pub(super) fn entries(&self) -> Vec<Entry> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Display for Version {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if *self == Self::of(self.image) {
            return write!(f, "release {}", self.image);
        }
        write!(f, "image {} with config {} and setting {}", self.image, self.config, self.setting)
    }
}
