//! Decides whether each slot of a service works, and if it does not, why.
//!
//! Problems, `why`, the lists of services and tasks, the dashboard and the metrics format this status. They do not
//! read the reports to decide by themselves. The status depends on the clock, so it is computed for each request.

mod activity;
pub mod rollouts;
mod text;

use std::sync::{Arc, OnceLock};

use shoal_cluster::intent::model::service::Service;
use shoal_cluster::plan::host_paths::PathWait;
use shoal_cluster::plan::placement::Obstacles;
use shoal_cluster::reports::attempts::Attempts;
use shoal_cluster::reports::waits::Wait;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, Views};

use crate::describe::{jobs, tasks};

/// The status of all slots of a service or a job.
pub struct ServiceStatus<'a> {
    pub views: &'a Views,
    pub service: &'a Service,
    pub now_ms: u64,
    /// In order of number. A job has only the slots whose turn it is.
    pub slots: Vec<SlotStatus<'a>>,
    /// A global service or job has no slots while no node can run it. This stands for them, and has the number 0.
    pub without_node: Option<SlotStatus<'a>>,
    /// The obstacles are the same for all slots, and a service can have thousands of slots.
    obstacles: OnceLock<Option<Arc<Obstacles>>>,
    obstacles_text: OnceLock<String>,
}

#[derive(Clone, Debug)]
pub struct SlotStatus<'a> {
    pub number: u32,
    /// The node to which the plan assigns the slot.
    pub node: Option<NodeId>,
    /// All reported tasks: first the live tasks, then the ended tasks, and in each group the newest first.
    pub tasks: &'a [TaskView],
    /// The task that works. It runs on a node that is up, and is not in a crash loop. It can have an earlier version,
    /// or wait for its successor on another node.
    pub serving: Option<&'a TaskView>,
    /// The number of tasks of the wanted version that have exited by themselves.
    pub exits: u64,
    /// The last task of the current version that has exited by itself.
    pub last_exit: Option<&'a TaskView>,
    pub activity: Activity<'a>,
}

/// What happens in a slot. In every activity, an earlier task can still serve the slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Activity<'a> {
    /// The serving task is where it should be, and no successor is on its way.
    Steady,
    /// The last task has done its work, and no other task follows.
    Finished,
    /// A task is on its way as expected, after a deployment, a drain or the planned exit of a worker.
    Starting(Cause<'a>),
    /// Something holds back the next task, or its start takes too long.
    Waiting(Cause<'a>),
    /// The tasks fail, and the restart policy keeps trying.
    Failing(Cause<'a>),
    /// The last task has failed, and the restart policy allows no other task.
    GivenUp(Cause<'a>),
}

/// The reason why the next task of a slot does not work yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause<'a> {
    /// The slot's node has reported neither a task nor a reason to wait.
    Unreported,
    /// The previous task has not exited yet.
    Stopping,
    /// The task pulls its image.
    Preparing(&'a TaskView),
    /// The task creates its container, or has not passed its health check yet.
    Starting(&'a TaskView),
    /// The task has failed its health check since its start, but keeps running because it has data.
    Overdue(&'a TaskView),
    /// The task runs, but only for a short time so far, and its predecessors have all exited quickly.
    CrashLoop(&'a TaskView),
    /// The last task has exited, and the restart policy delays or forbids the next task.
    Exited(&'a Attempts),
    NoNode(Arc<Obstacles>),
    /// The slot has no node because of its data, or because of a volume plugin.
    Volume {
        reason: String,
        is_node_full: bool,
    },
    /// The slot's node waits for the home of a host path. `None` if this node does not know that wait yet.
    HostPath(Option<&'a PathWait>),
    /// This node would take over the slot, but the previous node may still run it.
    Failover(NodeId),
    /// The slot's node reports another reason to wait.
    Agent(Wait),
}

/// Returns the status of all services, in order of name.
pub fn all(views: &Views, now_ms: u64) -> impl Iterator<Item = ServiceStatus<'_>> {
    views.services.iter().map(move |service| ServiceStatus::of(views, service, now_ms))
}

impl<'a> ServiceStatus<'a> {
    pub fn of(views: &'a Views, service: &'a Service, now_ms: u64) -> Self {
        let mut status = Self {
            views,
            service,
            now_ms,
            slots: Vec::new(),
            without_node: None,
            obstacles: OnceLock::new(),
            obstacles_text: OnceLock::new(),
        };

        status.slots = tasks::numbers(views, service).into_iter().map(|number| status.derive(number)).collect();
        // The runners of a job advance independently of each other.
        status.slots.sort_by_key(|slot| slot.number);
        status.without_node = status.derive_without_node();
        status
    }

    pub fn slot(&self, number: u32) -> Option<&SlotStatus<'a>> {
        let position = self.slots.binary_search_by_key(&number, |slot| slot.number).ok()?;
        Some(&self.slots[position])
    }

    /// Returns the slots that should have a working task now.
    pub fn open(&self) -> impl Iterator<Item = &SlotStatus<'a>> + Clone {
        self.slots.iter().filter(|slot| slot.activity != Activity::Finished)
    }

    /// Returns the slots that should have a working task now, but have none.
    pub fn missing(&self) -> impl Iterator<Item = &SlotStatus<'a>> + Clone {
        self.open().filter(|slot| slot.serving.is_none())
    }

    /// Returns the number of slots that should have a working task now.
    pub fn wanted(&self) -> u64 {
        self.open().count() as u64
    }

    /// Returns the number of wanted slots that have a working task.
    pub fn working(&self) -> u64 {
        self.open().filter(|slot| slot.serving.is_some()).count() as u64
    }

    /// Returns the number of slots that have done their work.
    pub fn finished(&self) -> u64 {
        if self.service.spec.mode.is_job() {
            jobs::completed(self.views, self.service)
        } else {
            self.slots.len() as u64 - self.wanted()
        }
    }
}

impl<'a> SlotStatus<'a> {
    pub fn cause(&self) -> Option<&Cause<'a>> {
        match &self.activity {
            Activity::Steady | Activity::Finished => None,
            Activity::Starting(cause)
            | Activity::Waiting(cause)
            | Activity::Failing(cause)
            | Activity::GivenUp(cause) => Some(cause),
        }
    }

    /// Returns `true` if no further task of this version will start in the slot.
    pub fn is_over(&self) -> bool {
        matches!(self.activity, Activity::Finished | Activity::GivenUp(_))
    }

    /// Returns `true` if no task works in the slot, and none will start.
    pub fn has_ended(&self) -> bool {
        self.is_over() && self.serving.is_none()
    }

    /// Returns `true` if the slot needs a node, and no node can take it.
    pub fn is_unplaced(&self) -> bool {
        self.node.is_none() && !self.is_over()
    }
}
