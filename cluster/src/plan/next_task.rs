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

/// How far ahead of its node's clock a task may be dated. Without a limit, a clock that was a year ahead for a moment
/// would pass its date on to all later tasks of the slot.
const LEAD_MAX_MS: u64 = 24 * 3_600_000;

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

        let run = service.scheduled.as_ref().and_then(|scheduled| scheduled.runs.recent.first());
        // An epoch is the start time of the daemon in seconds. A node forgets its tasks when it shuts down.
        let node_started_ms = node.meta.epoch.saturating_mul(1_000);
        let causes =
            earlier.iter().map(|task| after(task)).chain(run.map(|run| run.started_ms)).chain([node_started_ms]);

        Self { id, number, created_ms: causes.fold(service.updated_ms, u64::max) }
    }
}

/// Returns the first time that follows all times of a task. Clients sort by creation time, and show a task as the
/// history of one that is created then.
pub fn after(task: &TaskReport) -> u64 {
    let created_ms = task.origin.map_or(0, |origin| origin.created_ms);
    task.since_ms.max(created_ms).saturating_add(1)
}

/// Returns the creation time of a task that starts now, and has been necessary since `needed_ms`.
///
/// The time follows the slot's `earlier` tasks even if the clock was set back, so that none of them has to change.
pub(crate) fn creation_time(needed_ms: u64, earlier: &[&TaskReport], now_ms: u64) -> u64 {
    let latest_ms = now_ms.saturating_add(LEAD_MAX_MS);
    earlier.iter().map(|task| after(task)).filter(|ms| *ms <= latest_ms).fold(needed_ms.min(now_ms), u64::max)
}

/// Returns the member whose next task a slot shows while it has no node. `members` are in order of id.
///
/// Any member would do. The service's author stays the same when nodes join, and the id therefore does too.
pub fn stand_in<'a>(service: &Service, members: impl Iterator<Item = &'a Member>) -> Option<&'a Member> {
    members.min_by_key(|member| member.id != service.author)
}
