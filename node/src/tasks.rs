//! Access to tasks: logs, commands, counters and signals, on whichever node they run.
//!
//! Input: a node, a task and what is wanted of it. Output: an answer, a stream of log lines, or the session of a
//! command. This node's own tasks are reached through the runtime, those of others over `/shoal/task/1`, see
//! `docs/protocol.md#task-requests`; the caller sees no difference. Back-pressure works across nodes: a slow
//! reader slows down the writer.

mod access;
mod frame;
mod local;
pub mod merge;
mod remote;
mod serve;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{NodeId, TaskId};
use shoal_containers::log::LogLine;
use shoal_containers::{ContainerProcess, ContainerSpec, ExecSpec, Exit, Stats, WindowSize};
use tokio::sync::mpsc;

use crate::executor::health::Health;

pub use access::check as check_access;
pub use local::{Examine, LocalTasks};
pub use remote::{clock_of, router};
pub use serve::serve;

/// Tasks whose logs one node is asked for at once.
pub const LOG_TASKS_MAX: usize = 1_000;
/// Longest piece of a command's input or output that travels at once, in bytes.
pub const PIECE_BYTES_MAX: usize = 32 << 10;
/// Pieces and batches of lines that wait between two ends.
const WAITING_MAX: usize = 4;

/// Returns access to the tasks of a node.
pub type TaskRouter = Arc<dyn Fn(NodeId) -> Arc<dyn Tasks> + Send + Sync>;

/// The tasks of one node.
pub trait Tasks: Send + Sync {
    /// Reads logs, merged by time. The stream ends when there is no more to come, and begins at once.
    fn logs(&self, request: LogRequest) -> mpsc::Receiver<LogEvent>;

    /// Runs a command in a task's container.
    fn exec(&self, request: ExecRequest) -> BoxFuture<'static, Result<Session, TaskError>>;

    /// Attaches to the streams of a task's own process, from now on.
    fn attach(&self, request: AttachRequest) -> BoxFuture<'static, Result<Session, TaskError>>;

    /// Tries the ways from their node to all others, and returns what is wrong.
    fn examine(&self) -> BoxFuture<'static, Result<Vec<String>, TaskError>>;

    /// Reads, writes or removes a volume of their node. Archives are the session's streams, and why it failed is on
    /// its standard error.
    fn volume(&self, request: VolumeRequest) -> BoxFuture<'static, Result<Session, TaskError>>;

    /// Sends a request to one task.
    fn request(&self, task: TaskId, request: TaskRequest) -> BoxFuture<'static, Result<TaskResponse, TaskError>>;
}

/// A request for log lines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRequest {
    /// The tasks whose logs are read. At most [`LOG_TASKS_MAX`].
    pub tasks: Vec<TaskId>,
    /// Only the last so many of each.
    pub tail: Option<u64>,
    /// Only lines of this time or later, as [`shoal_containers::log::rfc3339`] renders it.
    pub since: Option<String>,
    /// Only lines before this time.
    pub until: Option<String>,
    /// Whether to read standard output.
    pub stdout: bool,
    /// Whether to read standard error.
    pub stderr: bool,
    /// Whether to go on with what comes, until the tasks have ended.
    pub follow: bool,
}

/// A log line of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskLine {
    /// The task that wrote it.
    pub task: TaskId,
    /// The line.
    pub line: LogLine,
}

/// An event of a log stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogEvent {
    /// Lines, in order of time until the first [`LogEvent::CompleteUntil`], and as they were written after it.
    Lines(Vec<TaskLine>),
    /// When following: all lines from before this time have been sent.
    CompleteUntil(String),
    /// There is no log of this task; the others go on.
    Missing(TaskId, TaskError),
    /// Nothing more comes, because of this.
    Failed(TaskError),
}

/// A command to run in a task's container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecRequest {
    /// The task in whose container it runs.
    pub task: TaskId,
    /// The command and its options.
    pub spec: ExecSpec,
    /// The size of its terminal, if it gets one.
    pub size: Option<WindowSize>,
}

/// A request to attach to a task's own process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachRequest {
    /// The task to attach to.
    pub task: TaskId,
    /// Whether to write to its input, if it has one that is open. Its end is not passed on: the input stays open.
    pub stdin: bool,
}

/// What is wanted of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeRequest {
    /// Its contents, as a tar archive.
    Export(VolumeName),
    /// That it has the contents of an archive, all or none of them.
    Import {
        /// The volume.
        name: VolumeName,
        /// Whether what it has may be lost.
        replace: bool,
    },
    /// That it is removed.
    Remove(VolumeName),
}

/// A command that runs, or a task's own. Dropping both ends closes its streams and hangs up its terminal; the process
/// is not killed.
#[derive(Debug)]
pub struct Session {
    /// Its process, as its node numbers it.
    pub pid: i32,
    /// What goes to it. Dropping it is [`SessionInput::End`].
    pub input: mpsc::Sender<SessionInput>,
    /// What comes from it; [`SessionOutput::Exit`] is the last. Without it, the node or the way to it was lost.
    pub output: mpsc::Receiver<SessionOutput>,
}

/// Input for a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionInput {
    /// For its standard input.
    Data(Bytes),
    /// Its standard input ends here.
    End,
    /// Its terminal has another size.
    Resize(WindowSize),
}

/// Output of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionOutput {
    /// From its standard output, or its terminal.
    Stdout(Bytes),
    /// From its standard error.
    Stderr(Bytes),
    /// Its exit status.
    Exit(i32),
}

/// A request to one task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskRequest {
    /// How its container was made and where it is in its life.
    Details,
    /// Its resource usage.
    Sample,
    /// Its processes.
    Processes,
    /// Signals its first process.
    Signal(i32),
    /// Asks it to end, kills it after a while, and waits for the end. `None`: as its service says.
    Stop {
        /// The signal that asks.
        signal: Option<i32>,
        /// How long it has, in milliseconds.
        grace_ms: Option<u64>,
    },
    /// Waits for its end.
    Wait,
    /// Sets the size of its terminal.
    Resize(WindowSize),
    /// Removes its container, which has ended. Never sent to another node.
    #[serde(skip)]
    Remove,
}

/// The response to a [`TaskRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskResponse {
    /// To [`TaskRequest::Details`].
    Details(Box<Details>),
    /// To [`TaskRequest::Sample`].
    Sample(Box<Sample>),
    /// To [`TaskRequest::Processes`].
    Processes(Vec<ContainerProcess>),
    /// To [`TaskRequest::Signal`] and [`TaskRequest::Resize`].
    Done,
    /// To [`TaskRequest::Stop`] and [`TaskRequest::Wait`].
    Ended(Exit),
}

/// What a node knows of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    /// What it was made from. Its layers and our own labels are left out.
    pub spec: ContainerSpec,
    /// Its first process, while there is one.
    pub pid: Option<i32>,
    /// When its command was executed, in milliseconds since the Unix epoch; 0 if it was not yet.
    pub started_at_ms: u64,
    /// How it ended, once it has.
    pub exit: Option<Exit>,
    /// How it is, if it has a health check.
    pub health: Option<Health>,
}

/// What a container uses, and what its machine has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// Its counters.
    pub stats: Stats,
    /// Processor time of the whole machine since its start, idle time included, in nanoseconds.
    pub machine_cpu_ns: u64,
    /// Processors of the machine.
    pub cpus: u32,
    /// Memory of the machine in bytes.
    pub memory_bytes: u64,
}

/// Why a task could not be reached, or did not do as asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TaskError {
    /// Its node has no container of it: it was not made yet, or is removed.
    #[error("task {0} has no container: it has not been started yet, or is removed already")]
    Missing(TaskId),
    /// Its container does not run.
    #[error("container {0} is not running")]
    NotRunning(TaskId),
    /// The container or its shim refused. The text is for operators.
    #[error("{0}")]
    Refused(String),
    /// The command could not be run, with the exit status that says so.
    #[error("{message}")]
    NotRun {
        /// 127 if it is not there, 126 if it may not be executed, else 125.
        exit_code: i32,
        /// For operators.
        message: String,
    },
    /// Its node serves as many requests as it can.
    #[error("its node serves too many requests of this kind at the moment: try again")]
    Busy,
    /// Its node cannot be reached, or the connection broke. The text says why.
    #[error("its node cannot be reached: {0}")]
    Unreachable(String),
    /// The task is another node's, and who asks is no manager. The text says where to go. Between nodes this is
    /// [`TaskError::Refused`], which every release understands.
    #[error("{0}")]
    #[serde(skip)]
    NotManager(String),
}
