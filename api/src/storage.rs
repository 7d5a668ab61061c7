//! Response bodies of the endpoints that list volumes across the cluster, move volumes and drain nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The response to `GET /shoal/volumes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterVolumes {
    /// The volumes, sorted by name. A volume that is assigned to no node is listed once for each node that has it.
    pub volumes: Vec<ClusterVolume>,
    /// The nodes whose copies are unknown, each with the reason.
    pub unanswered: BTreeMap<String, String>,
}

/// A volume on any node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterVolume {
    pub name: String,
    pub driver: String,
    /// The name of the node that has the data, or `None` if the volume is not tied to a node.
    pub node: Option<String>,
    /// Whether `node` is the node that sent this response.
    pub here: bool,
    /// Whether `node` is down, has left or was removed.
    pub lost: bool,
    /// Whether services that mount the volume must run on `node`.
    pub assigned: bool,
    /// The disk usage in bytes, if it is known.
    pub bytes: Option<u64>,
    /// The names of the services that mount the volume.
    pub services: Vec<String>,
    /// The number of standalone containers that mount the volume, including stopped containers.
    pub containers: usize,
    pub labels: BTreeMap<String, String>,
    /// The path of the data, if it is on the node that sent this response. For a home, the host path on any node.
    pub mountpoint: String,
    /// The copies on other nodes than `node`.
    pub copies: Vec<VolumeCopy>,
}

/// A directory with the name of a volume that is assigned to another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeCopy {
    pub node: String,
    /// Whether `node` is the node that sent this response.
    pub here: bool,
    /// The disk usage in bytes, if it is known.
    pub bytes: Option<u64>,
}

/// The response to `GET /shoal/volumes/{name}/relocation`: a move that has passed all checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PlannedMove {
    /// The name of the destination node.
    pub node: String,
    /// The volumes that move together. Empty if they are already on the destination.
    pub volumes: Vec<String>,
    /// The slots that stop during the move, such as `db.1`.
    pub tasks: Vec<String>,
    /// The disk usage of the volumes in bytes, if it is known.
    pub bytes: Option<u64>,
}

/// One line of the response to `POST /shoal/volumes/{name}/relocation`. The last line is `Done` or `Failed`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveEvent {
    /// Describes the current step.
    Progress(String),
    /// These volumes are now on the destination. The move can no longer be cancelled.
    Moved(Vec<String>),
    Warning(String),
    Failed(String),
    Done,
}

/// The response to `GET /shoal/nodes/{id}/drain`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainStatus {
    /// The name of the node.
    pub node: String,
    pub up: bool,
    /// Whether the node's availability is `drain`.
    pub drained: bool,
    /// The services with tasks that cannot run while the node is drained.
    pub blocked: Vec<BlockedService>,
    /// The jobs whose running tasks the drain interrupts. Release 0.5.0 does not send this field.
    pub jobs: Option<Vec<RunningJob>>,
    /// The services on other nodes that stop if this node shuts down, because the others then lack a majority.
    pub needed_by: Vec<String>,
    /// Before format 19, describes each task that moves away from its data in a host path.
    pub left_behind: Vec<String>,
    /// The slots that still have a task on the node, such as `web.1`.
    pub running: Vec<String>,
    /// The slots that have left the node and do not run on their new node yet.
    pub starting: Vec<String>,
    /// The images that other nodes have yet to copy, because only drained nodes have them.
    pub images: Vec<String>,
}

/// A service with tasks that cannot move to another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockedService {
    pub service: String,
    /// The number of tasks that cannot move.
    pub tasks: usize,
    /// The number of tasks that keep running on other nodes. Failing tasks do not replace one that works.
    pub remaining: usize,
    /// The volumes that tie these tasks to the node, and with which they can move.
    pub volumes: Vec<String>,
    /// Why the tasks cannot move.
    pub reason: String,
}

impl BlockedService {
    /// Describes the effect of the drain on the service, and its cause.
    pub fn describe(&self) -> String {
        let Self { service, tasks, remaining, reason, .. } = self;
        if *remaining == 0 {
            format!("service {service} cannot move and stops: {reason}")
        } else {
            format!("service {service} loses {tasks} of its {} tasks: {reason}", tasks + remaining)
        }
    }
}

/// A job with running tasks on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunningJob {
    pub service: String,
    /// The IDs of the tasks.
    pub tasks: Vec<String>,
    /// Why the tasks cannot start again on another node, if that is the case.
    pub obstacle: Option<String>,
}

impl RunningJob {
    /// Describes the effect that the absence of its node has on the job.
    pub fn describe(&self, node: &str) -> String {
        let interrupted = format!("job {} is interrupted, and starts again from the beginning", self.service);
        match &self.obstacle {
            Some(obstacle) => format!("{interrupted} when {node} is back: {obstacle}"),
            None => format!("{interrupted} on another node"),
        }
    }
}
