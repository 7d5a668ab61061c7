//! Gives a task its id and its creation time before any node has started it.
//!
//! A pending task is not stored anywhere. The API and the agent both derive it from the replicated state with
//! [`NextTask::of`], so the task that a node starts is the task that clients have already seen. See
//! `docs/internals/protocol.md#task-ids`.

use crate::hash;
use crate::id::TaskId;
use crate::intent::model::service::Service;
use crate::membership::member::Member;
use crate::reports::task::TaskReport;

/// The task that a node would start next in a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextTask {
    pub id: TaskId,
    /// See [`Origin::number`](crate::reports::origin::Origin::number).
    pub number: u32,
    /// The earliest time at which the task can have become necessary. A wrong clock can put it in the future.
    pub created_ms: u64,
}

impl NextTask {
    /// Derives the next task of `node` in a slot. `earlier` are the slot's tasks on all nodes.
    ///
    /// The id depends on the node and its epoch, so no other daemon can use it, even on the other side of a partition.
    pub fn of(service: &Service, slot: u32, node: &Member, earlier: &[&TaskReport]) -> Self {
        let last_number = earlier.iter().filter_map(|task| task.origin).map(|origin| origin.number).max();
        let number = last_number.unwrap_or_default().saturating_add(1);

        // A slot loses its tasks when the service is scaled down, and its numbers then start again. Concurrent writes
        // can have the same version, but not the same author and time.
        let parts: [&[u8]; 8] = [
            &node.id.0,
            &node.meta.epoch.to_be_bytes(),
            &service.id.0,
            &service.version.to_be_bytes(),
            &service.author.0,
            &service.updated_ms.to_be_bytes(),
            &slot.to_be_bytes(),
            &number.to_be_bytes(),
        ];
        let id = TaskId(hash::id128("next-task", &parts));

        // The task is dated after the slot's other tasks, so that clients show those as its history.
        let after_earlier = earlier.iter().map(|task| task.since_ms.saturating_add(1));
        let run = service.scheduled.as_ref().and_then(|scheduled| scheduled.runs.recent.first());
        // An epoch is the start time of the daemon in seconds. A node forgets its tasks when it shuts down.
        let node_started_ms = node.meta.epoch.saturating_mul(1_000);
        let causes = after_earlier.chain(run.map(|run| run.started_ms)).chain([node_started_ms]);

        Self { id, number, created_ms: causes.fold(service.updated_ms, u64::max) }
    }
}

/// Returns the member whose next task a slot shows while it has no node. `members` are in order of id.
///
/// Any member would do. The service's author stays the same when nodes join, and the id therefore does too.
pub fn stand_in<'a>(service: &Service, members: impl Iterator<Item = &'a Member>) -> Option<&'a Member> {
    members.min_by_key(|member| member.id != service.author)
}
