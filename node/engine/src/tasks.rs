//! Provides access to the logs, commands, statistics and signals of tasks on any node.
//!
//! Callers use the [`Tasks`] trait and see no difference between nodes. Local tasks are reached through the runtime,
//! and remote tasks over the `/shoal/task/1` protocol (see `docs/internals/protocol.md#task-requests`). Back-pressure
//! works across nodes: a slow reader slows down the writer.

mod access;
pub mod files;
mod frame;
mod local;
pub mod merge;
mod remote;
mod serve;
#[cfg(test)]
mod tests;
mod transfers;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use shoal_api::pattern::Pattern;
use shoal_api::services::LOG_CONTEXT_MAX;
use shoal_cluster::intent::model::service::ImageRef;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{NodeId, TaskId};
use shoal_containers::log::{LineFilter, LogLine};
use shoal_containers::{ContainerProcess, ContainerSpec, ExecSpec, Exit, Stats, WindowSize};
use shoal_sys::readers;
use tokio::sync::mpsc;

use crate::container::health::Health;
use crate::volumes::exchange::ImportGroup;
use crate::volumes::host_directory::HostDirectory;
use crate::volumes::inventory::InventoryRequest;
use crate::volumes::snapshot::Subjects;

pub use access::check as check_access;
pub use local::{Examine, LocalTasks, attach_streams, exec_session, host_sample};
pub use remote::{clock_of, querier, router};
pub use serve::serve;
pub use transfers::capture::Capture;

/// The maximum number of tasks in one log request.
pub const LOG_TASKS_MAX: usize = 1_000;
/// The maximum length of the regular expression in a log request.
const PATTERN_BYTES_MAX: usize = 4_096;
/// The maximum size of one chunk of a command's input or output.
pub const PIECE_BYTES_MAX: usize = 32 << 10;
/// The capacity of the channels that carry chunks and batches of log lines.
const WAITING_MAX: usize = 4;

/// Returns access to the tasks of a node.
pub type TaskRouter = Arc<dyn Fn(NodeId) -> Arc<dyn Tasks> + Send + Sync>;

/// Exchanges one request and one response, both in JSON.
///
/// To send a query, the first argument is the node to ask. To handle a query, it is the node that asks. That node can
/// be a worker, so the handler must check its role.
pub type QueryFn = Arc<dyn Fn(NodeId, Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, TaskError>> + Send + Sync>;

/// The tasks of one node.
pub trait Tasks: Send + Sync {
    /// Returns the logs of several tasks, merged by time. The channel closes after the last line.
    fn logs(&self, request: LogRequest) -> mpsc::Receiver<LogEvent>;

    /// Runs a command in a task's container.
    fn exec(&self, request: ExecRequest) -> BoxFuture<'static, Result<Session, TaskError>>;

    /// Runs a command in a temporary container of `image` that shares the processes and the network of a task.
    fn debug(&self, request: ExecRequest, image: ImageRef) -> BoxFuture<'static, Result<Session, TaskError>>;

    /// Attaches to the standard streams of a task's main process. Earlier output is not replayed.
    fn attach(&self, request: AttachRequest) -> BoxFuture<'static, Result<Session, TaskError>>;

    /// Runs the checks of `shoal doctor` on the node and returns the findings.
    fn examine(&self) -> BoxFuture<'static, Result<Vec<String>, TaskError>>;

    /// Exports, imports or removes a volume on the node. The session's stdout or stdin carries the archive, and its
    /// stderr carries any error message.
    fn volume(&self, request: VolumeRequest) -> BoxFuture<'static, Result<Session, TaskError>>;

    /// Lists, holds or labels volumes on the node. The session's stderr carries any error message.
    fn storage(&self, request: StorageRequest) -> BoxFuture<'static, Result<Session, TaskError>>;

    /// Reads or writes the files of a task's container. See [`files`] for the contents of the session.
    fn files(&self, task: TaskId, request: files::FileRequest) -> BoxFuture<'static, Result<Session, TaskError>>;

    /// Sends a request to one task.
    fn request(&self, task: TaskId, request: TaskRequest) -> BoxFuture<'static, Result<TaskResponse, TaskError>>;
}

/// A request for log lines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRequest {
    /// At most [`LOG_TASKS_MAX`] tasks.
    pub tasks: Vec<TaskId>,
    /// Limits the output to this many lines from the end of each task's log.
    pub tail: Option<u64>,
    /// Skips lines before this time, which has the format of [`shoal_containers::log::rfc3339`].
    pub since: Option<String>,
    /// Skips lines at or after this time.
    pub until: Option<String>,
    pub stdout: bool,
    pub stderr: bool,
    /// Keeps sending new lines until the tasks have exited.
    pub follow: bool,
    /// The encoding of this type cannot grow, so these options travel beside it.
    #[serde(skip)]
    pub search: LogSearch,
}

/// The options with which a [`LogRequest`] searches the logs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSearch {
    /// Selects the lines that match this regular expression.
    pub pattern: Option<String>,
    /// The number of lines before and after each match.
    pub context: u32,
    /// Reads any number of archived tasks. `tail` then applies to all tasks of a slot together.
    pub is_archive: bool,
}

impl LogSearch {
    /// Checks the options, and compiles the pattern if there is one.
    pub async fn filter(&self) -> Result<Option<LineFilter>, TaskError> {
        let Some(text) = self.pattern.clone() else { return Ok(None) };
        if text.len() > PATTERN_BYTES_MAX || self.context > LOG_CONTEXT_MAX {
            return Err(TaskError::Refused(format!(
                "a log filter can have at most {PATTERN_BYTES_MAX} bytes and {LOG_CONTEXT_MAX} lines of context"
            )));
        }

        let compiled = readers::PATTERNS.run(move |_| Pattern::new(&text)).await;
        let compiled = compiled.map_err(|error| TaskError::Refused(error.to_string()))?;
        let pattern = compiled.map_err(|error| TaskError::Refused(format!("invalid log filter: {error}")))?;

        let test = move |line: &str| pattern.is_match(line).map_err(std::io::Error::other);
        Ok(Some(LineFilter::new(test, self.context as usize)))
    }
}

/// A log line of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskLine {
    pub task: TaskId,
    pub line: LogLine,
}

/// An event in a log stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogEvent {
    /// A batch of lines. Lines are sorted by time until the first [`LogEvent::CompleteUntil`], and are sent as they
    /// are written after that.
    Lines(Vec<TaskLine>),
    /// All lines before this time have been sent. Only used when following.
    CompleteUntil(String),
    /// The log of this task is unavailable. The stream continues with the other tasks.
    Missing(TaskId, TaskError),
    /// The stream failed. This is the last event.
    Failed(TaskError),
}

/// A command to run in a task's container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecRequest {
    pub task: TaskId,
    pub spec: ExecSpec,
    /// The initial terminal size, if the command has a terminal.
    pub size: Option<WindowSize>,
}

/// A request to attach to a task's main process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachRequest {
    pub task: TaskId,
    /// Forwards input if the task has an open stdin. The task's stdin stays open when the client's input ends.
    pub stdin: bool,
}

/// An operation on a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeRequest {
    /// Returns the volume's contents as a tar archive.
    Export(VolumeName),
    /// Atomically replaces the volume's contents with a tar archive.
    Import {
        name: VolumeName,
        /// Allows the import to overwrite a volume that is not empty.
        replace: bool,
    },
    Remove(VolumeName),
    /// Returns a report as JSON in the first piece, and then a snapshot as a tar archive.
    Snapshot {
        name: VolumeName,
        /// The longest pause of the tasks that write to the volume. `None` means the default, but a node of the
        /// previous release would then not pause at all.
        pause_ms: Option<u64>,
    },
    /// Like `Import`, but the volume is replaced only together with the other volumes of the group.
    ImportTogether {
        name: VolumeName,
        replace: bool,
        group: ImportGroup,
    },
    /// Fills a missing or empty host directory from a tar archive.
    ImportDirectory(HostDirectory),
    /// Like `Snapshot`, but for the whole node. It is never sent to another node, so it follows all that are.
    #[serde(skip)]
    Backup(NodeBackup),
    /// Keeps a snapshot of several volumes for as long as the session lasts. Only [`Capture::take`] sends this.
    #[serde(skip)]
    Capture {
        subjects: Subjects,
        pause_max: Duration,
    },
}

/// A request for an archive of this node's identity, state and volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeBackup {
    pub data_dir: PathBuf,
    /// The longest pause of the tasks that write to volumes.
    pub pause_max: Duration,
    /// Includes the images.
    pub images: bool,
}

/// A request with which a manager lists or moves the volumes of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageRequest {
    /// Returns the node's inventory as JSON.
    Inventory(InventoryRequest),
    /// Stops the node's tasks that mount these volumes, for as long as the session lasts. The node sends one piece of
    /// output when the tasks have exited, and another in response to [`HoldMessage::Commit`].
    Hold(BTreeSet<VolumeName>),
    /// Replaces the labels of a volume.
    Label { name: VolumeName, labels: BTreeMap<String, String> },
    /// Replaces the marks of a volume's backups.
    Mark { name: VolumeName, marks: crate::volumes::Marks },
    /// Like `Hold`, for volumes that stay on the node, so stopped containers may refer to them.
    HoldInPlace(BTreeSet<VolumeName>),
    /// Keeps the node from completing or removing backups of these volumes, for as long as the session lasts. The node
    /// sends one piece of output when that is so.
    SuspendBackups(BTreeSet<VolumeName>),
    /// Replaces the marks of a host directory's backups.
    MarkDirectory { directory: HostDirectory, marks: crate::volumes::Marks },
}

/// The input of a [`StorageRequest::Hold`] session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldMessage {
    /// The manager is still working on the move.
    Renew,
    /// The manager is about to record the new location. The hold then outlasts the session until the node learns of
    /// it.
    Commit,
    /// The volumes stay on the node, and the hold ends immediately.
    Cancel,
}

impl HoldMessage {
    pub fn bytes(self) -> Bytes {
        Bytes::from_static(match self {
            Self::Renew => b"renew".as_slice(),
            Self::Commit => b"commit",
            Self::Cancel => b"cancel",
        })
    }
}

/// A connection to a running command or to a task's main process.
///
/// Dropping both channels closes the streams and hangs up the terminal, but does not kill the process.
#[derive(Debug)]
pub struct Session {
    /// The process id on the task's node.
    pub pid: i32,
    /// Dropping this sender has the same effect as sending [`SessionInput::End`].
    pub input: mpsc::Sender<SessionInput>,
    /// The last item is [`SessionOutput::Exit`]. If the channel closes without it, the connection was lost.
    pub output: mpsc::Receiver<SessionOutput>,
}

/// Input for a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionInput {
    /// Data for stdin.
    Data(Bytes),
    /// Closes stdin.
    End,
    /// Resizes the terminal.
    Resize(WindowSize),
}

/// Output of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionOutput {
    /// Data from stdout or from the terminal.
    Stdout(Bytes),
    Stderr(Bytes),
    /// The exit code.
    Exit(i32),
}

/// A request to one task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskRequest {
    /// Returns the container's spec and state.
    Details,
    /// Returns the container's resource usage.
    Sample,
    /// Lists the container's processes.
    Processes,
    /// Sends a signal to the main process.
    Signal(i32),
    /// Sends the stop signal, kills the container after the grace period, and waits for it to exit.
    Stop {
        /// `None` uses the service's stop signal.
        signal: Option<i32>,
        /// `None` uses the service's stop grace period.
        grace_ms: Option<u64>,
    },
    /// Waits for the container to exit.
    Wait,
    /// Resizes the container's terminal.
    Resize(WindowSize),
    /// Removes an exited container. This request is never sent to another node.
    #[serde(skip)]
    Remove,
}

/// The response to a [`TaskRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskResponse {
    Details(Box<Details>),
    Sample(Box<Sample>),
    Processes(Vec<ContainerProcess>),
    /// The response to [`TaskRequest::Signal`], [`TaskRequest::Resize`] and [`TaskRequest::Remove`].
    Done,
    /// The response to [`TaskRequest::Stop`] and [`TaskRequest::Wait`].
    Ended(Exit),
}

/// The spec and state of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    /// The spec without the image layers and the internal order label.
    pub spec: ContainerSpec,
    /// The id of the main process while it is running.
    pub pid: Option<i32>,
    /// The start time in milliseconds since the Unix epoch, or 0 if the container has not started.
    pub started_at_ms: u64,
    pub exit: Option<Exit>,
    /// `None` if the task has no health check.
    pub health: Option<Health>,
}

/// The resource usage of a container, with the host's totals for comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    pub stats: Stats,
    /// The host's total CPU time since boot, including idle time.
    pub machine_cpu_ns: u64,
    /// The number of CPUs of the host.
    pub cpus: u32,
    /// The total memory of the host.
    pub memory_bytes: u64,
}

/// An error from reaching a task or from carrying out a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TaskError {
    #[error("task {0} has no container: it has not started yet or was already removed")]
    Missing(TaskId),
    #[error("container {0} is not running")]
    NotRunning(TaskId),
    /// The node, the runtime or the shim rejected the request. The message is shown to the user.
    #[error("{0}")]
    Refused(String),
    /// The command could not be started.
    #[error("{message}")]
    NotRun {
        /// 127 if the command was not found, 126 if it is not executable, and 125 otherwise.
        exit_code: i32,
        message: String,
    },
    /// The node has reached its limit of concurrent requests.
    #[error("its node is serving too many requests: try again later")]
    Busy,
    /// The node cannot be reached or the connection was lost.
    #[error("its node cannot be reached: {0}")]
    Unreachable(String),
    /// A worker tried to reach a task on another node. Between nodes this is sent as [`TaskError::Refused`], which
    /// every release can decode.
    #[error("{0}")]
    #[serde(skip)]
    NotManager(String),
}
