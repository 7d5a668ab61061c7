//! The reasons why a node stops a task.

use serde::{Deserialize, Serialize};

/// Why a task was asked to stop. Nothing stops a task without one of these reasons.
///
/// The variants are encoded by position, so a new reason goes at the end and needs a new format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StopReason {
    ServiceRemoved,
    /// The service no longer has the task's slot.
    ScaledDown,
    /// The slot runs another revision next, because of an update or a rollback.
    Updated,
    /// The job has been updated, or has begun another run.
    JobReplaced,
    /// Another task has completed the job's slot.
    JobCompleted,
    /// The slot has moved, and its new node runs it or has finished it.
    Succeeded,
    /// The slot has moved before the task was running.
    Moved,
    /// The slot moves, and its next task must not start before this task has exited.
    WriterMoves,
    /// The slot has lost its node before the task was running.
    Unassigned,
    /// The slot has a better task, on this node or on another.
    Duplicate,
    /// The task was a [stand-in](super::task::TaskReport::is_stand_in) for a task whose node has returned.
    PredecessorReturned,
    /// The node is drained, and no successor can be waited for.
    NodeDrained,
    /// The node shuts down or leaves the cluster.
    NodeShutdown,
    /// The plan no longer allows the slot on this node, and no successor can be waited for.
    NodeUnsuitable,
    /// The node is over its capacity or the service's limit per node, and the slot's new node is full too.
    NodeFull,
    /// The task is outdated and unassigned, and a task of the target revision needs its room.
    RoomNeeded,
    /// The task is outdated or assigned elsewhere, and another task needs its host port or generic resources.
    ResourcesNeeded,
    /// The node no longer offers a generic resource that the task holds.
    ResourceWithdrawn,
    /// The task's address is no longer in the node's block.
    AddressLost,
    /// The task mounts this node's copy of a volume that another node holds.
    VolumeLost,
    /// One of the volumes is being moved, or the node's copy is outdated.
    VolumeHeld,
    /// The node reaches too few members, and the others may start the slot again.
    CutOff,
    /// The executor has found that the task does not work.
    Unhealthy,
    /// The previous daemon began the stop, and its reason was lost with that daemon.
    BeforeRestart,
}

impl StopReason {
    /// Returns the task's error if the stop is an emergency, in which the task gets no drain and gives up its slot.
    /// All other stops leave the error empty, because clients take it for a failure.
    pub fn emergency(self) -> Option<&'static str> {
        match self {
            Self::CutOff => {
                Some("stopped so that it cannot run twice, because its node could not reach most of the cluster")
            }
            Self::ResourceWithdrawn => {
                Some("the node no longer offers the GPU or other generic resource that this task had reserved")
            }
            _ => None,
        }
    }
}
