//! The part of a task's report that dates from before its start. See [`crate::plan::next_task`].

use serde::{Deserialize, Serialize};

use crate::id::TaskId;

/// What a task keeps from the time when it was pending. Tasks from before format 17 have none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// Greater than the numbers of the slot's tasks that the node knew of at the start.
    pub number: u32,
    /// The time of creation, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The id that the task had while its slot had no node, unless that is still its id.
    pub unassigned_id: Option<TaskId>,
}
