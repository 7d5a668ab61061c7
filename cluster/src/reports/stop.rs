//! The reasons why a node stops a task.

use core::fmt;

use serde::{Deserialize, Serialize};

/// The first format in which nodes report the reasons. The previous release keeps too few items that it understands
/// only in part, and would miss the stops of a node with many tasks.
pub const FORMAT_WITH_STOP_REASONS: u16 = 19;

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
    /// The node is drained, and the task cannot wait for a successor.
    NodeDrained,
    /// The node shuts down or leaves the cluster.
    NodeShutdown,
    /// The plan no longer allows the slot on this node, and the task cannot wait for a successor.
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

/// Formats the reason as a phrase about the task that is short enough for a table.
impl fmt::Display for StopReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::ServiceRemoved => "its service was removed",
            Self::ScaledDown => "its service was scaled down",
            Self::Updated => "replaced by another version",
            Self::JobReplaced => "replaced by a newer run of the job",
            Self::JobCompleted => "another task completed its work",
            Self::Succeeded => "another node took over",
            Self::Moved => "moved before it was ready",
            Self::WriterMoves => "must exit before it moves",
            Self::Unassigned => "lost its place before it was ready",
            Self::Duplicate => "its replica had a second task",
            Self::PredecessorReturned => "the task that it replaced came back",
            Self::NodeDrained => "its node was drained",
            Self::NodeShutdown => "its node shut down",
            Self::NodeUnsuitable => "no longer allowed on its node",
            Self::NodeFull => "its node was over a limit",
            Self::RoomNeeded => "made room for another version",
            Self::ResourcesNeeded => "another task needed its port or device",
            Self::ResourceWithdrawn => "its device was withdrawn",
            Self::AddressLost => "its node lost its addresses",
            Self::VolumeLost => "its volume is on another node",
            Self::VolumeHeld => "its volume was moving or outdated",
            Self::CutOff => "its node was cut off",
            Self::Unhealthy => "it failed a check",
            Self::BeforeRestart => "its stop began before the daemon restarted",
        })
    }
}
