//! The steps in the life of a task's container, from which `docker events` gets its events.
//!
//! The core knows only the states of tasks. These do not show a signal, or the start of a container that has yet to
//! become healthy.

use shoal_cluster::TaskId;
use shoal_cluster::reports::task::TaskState;
use tokio::sync::mpsc;

use crate::container::health::HealthStatus;

/// Something that has happened to a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Created,
    /// The process has started, and the core has been told that the task is in this state.
    Started(TaskState),
    Health(HealthStatus),
    Attached,
    ProcessesListed,
    Signalled(i32),
    /// The container gets this signal, and is killed if it does not exit in time.
    Stopping(i32),
    /// The core has been told about the exit. Each new daemon repeats this step for a completed task.
    Exited {
        code: Option<i32>,
        ran_ms: u64,
    },
    Removed,
}

/// Receives the steps of all containers in their order.
pub type Steps = mpsc::UnboundedReceiver<(TaskId, Step)>;

/// Records steps. The default discards them.
#[derive(Clone, Debug, Default)]
pub struct Lifecycle(Option<mpsc::UnboundedSender<(TaskId, Step)>>);

impl Lifecycle {
    pub fn channel() -> (Self, Steps) {
        let (sender, steps) = mpsc::unbounded_channel();
        (Self(Some(sender)), steps)
    }

    pub(crate) fn record(&self, task: TaskId, step: Step) {
        if let Some(sender) = &self.0 {
            // The receiver is gone only during a shutdown.
            let _ = sender.send((task, step));
        }
    }
}
