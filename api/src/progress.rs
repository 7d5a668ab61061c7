//! The request and the response of `POST /shoal/progress`, which says what has become of writes to services.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProgressRequest {
    /// The write to follow, by the name or ID of its service.
    pub services: BTreeMap<String, Write>,
    /// The digest of an earlier response. The node waits until its response differs, for at most `wait_ms`.
    pub seen: Option<String>,
    pub wait_ms: u64,
}

/// Identifies a write. Without a field, only the replicas count, whatever becomes of an update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Write {
    /// The version that the write has created, as in the service's history.
    pub version: Option<u64>,
    /// The iteration of a scheduled job that the write has started.
    pub run: Option<u64>,
}

impl Write {
    pub fn version(version: u64) -> Self {
        Self { version: Some(version), run: None }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProgressResponse {
    /// Has the keys of the request. If several keys name one service, only the first is included.
    pub services: BTreeMap<String, Progress>,
    pub digest: String,
}

/// What has become of a write so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WriteResult {
    /// Tasks are still starting, stopping or being replaced.
    #[default]
    Running,
    /// All tasks run, but their version has not worked yet.
    Monitoring,
    /// All slots run the write's version, or have done their work.
    Succeeded,
    /// A later update, which builds on the write, has succeeded.
    Superseded,
    /// The update has ended, but tasks on nodes that are up keep an earlier version.
    Incomplete,
    /// A canary holds back the update until an operator promotes it.
    NeedsPromotion,
    /// A slot cannot get a task, and nothing that is in progress would change that.
    Blocked,
    /// A slot starts no task until an operator changes the service or moves its data.
    DataConflict,
    /// A task of a version that has not worked yet listens only at a loopback address.
    Unreachable,
    /// A task has not become healthy in time, and the restart policy asks not to keep trying. The task keeps running.
    Overdue,
    /// The restart policy allows no further task in a slot.
    GivenUp,
    Paused,
    /// The service has returned to a version from before the write.
    RolledBack,
    /// A later update has replaced the write's canary, or a later run has replaced the write's job run.
    Replaced,
    Removed,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Progress {
    pub result: WriteResult,
    /// Explains the result, or why a slot has no task.
    pub reason: Option<String>,
    /// The service's current version.
    pub version: u64,
    pub kind: Kind,
    /// For a job, only the slots whose turn it is.
    pub slots: Vec<SlotProgress>,
    /// The number of slots, or of a job's completions.
    pub wanted: u64,
    /// The number of slots that have done their work.
    pub completed: u64,
    /// The number of tasks that still have to stop, and on which no slot relies.
    pub to_stop: u64,
    /// How long a new task has to run before a client can rely on it.
    pub monitor_ms: u64,
    pub is_rolling_out: bool,
    /// Whether a canary holds back an update.
    pub has_canary: bool,
    /// Whether the service has returned, or is returning, to a version from before the write.
    pub is_undone: bool,
    /// Whether a task of the write is known to have run its command, whatever became of it.
    pub has_started: bool,
    /// Whether the last task of the write has exited with code 0 in every slot.
    pub has_completed: bool,
    /// Whether a slot waits because the nodes are full.
    pub lacks_resources: bool,
    /// Whether a slot gets no further task unless an update is forced.
    pub needs_forced_update: bool,
    /// The task that explains why the write has not succeeded.
    pub failure: Option<TaskFailure>,
    /// Says which tasks keep an earlier version, although no update waits for them.
    pub left_out: Option<String>,
    /// Names the nodes that are down and may still run a task.
    pub unreachable_nodes: Option<String>,
}

impl Progress {
    /// Returns the number of slots at a stage.
    pub fn count(&self, stage: Stage) -> u64 {
        self.slots.iter().filter(|slot| slot.stage == stage).count() as u64
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    #[default]
    Replicated,
    Global,
    Job,
    /// A scheduled job, which does not run when it is written.
    Schedule,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SlotProgress {
    pub number: u32,
    pub stage: Stage,
    /// The task that is at this stage.
    pub task: Option<String>,
    /// Whether any task works in the slot. It can have an earlier version.
    pub is_served: bool,
    /// Whether that task needs no successor.
    pub is_steady: bool,
    /// The last task of the current version that has exited before it had done its work.
    pub crash: Option<TaskFailure>,
}

/// How far a slot has come towards the task that a write asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// The update has not reached the slot yet.
    #[default]
    Waiting,
    /// The slot has no task yet, for a reason that ends by itself.
    Pending,
    /// The slot has no task, and will not get one as the cluster is now.
    Blocked,
    DataConflict,
    Preparing,
    Starting,
    Overdue,
    Running,
    /// The last task has exited, and the restart policy delays the next task.
    Restarting,
    /// The update has ended, but the old task stays because its successor has failed.
    Outdated,
    Completed,
    GivenUp,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TaskFailure {
    pub task: String,
    /// Absent if the task has exited with code 0.
    pub error: Option<String>,
    /// Whether the task keeps running, although it has never been healthy.
    pub is_overdue: bool,
}
