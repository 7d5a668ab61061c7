//! Decides what follows from the start failures of one revision, and when this node tries the revision again.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use core::time::Duration;

use super::evidence::Evidence;
use crate::agent::tasks::task::Task;
use crate::clock::Instant;
use crate::id::{RolloutDirection, RolloutId, TaskId};
use crate::plan::rollout::{Goal, Stage};
use crate::reports::start_failures::{Cause, StartFailure};

/// How long a node is avoided at first. The time doubles with each retry that fails, up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_secs(30);
const RETRY_MAX: Duration = Duration::from_mins(10);

/// How long a node is avoided if a retry could stop a task that runs elsewhere before it has a successor.
const RETRY_DISRUPTIVE: Duration = Duration::from_hours(1);

/// A revision whose last task on this node failed before its process started.
#[derive(Clone, Debug, Default)]
pub(super) struct Failing {
    /// The service's rollout at the first failure. Another rollout starts from scratch.
    pub(super) rollout: Option<RolloutId>,
    /// The number of tasks that have failed since one last started.
    pub(super) count: u32,
    /// The number of the newest task that has failed.
    pub(super) last_task: u64,
    /// Whether the failures have been frequent or costly enough to be reported.
    pub(super) is_due: bool,
    /// The conclusion that this node reports.
    pub(super) reported: Option<StartFailure>,
    /// The slots that failed during a rollout. They count against the rollout only if the revision is at fault.
    pub(super) trials: BTreeMap<u32, (RolloutDirection, TaskId)>,
    /// Whether another task has shown since the last failure that the host may work again.
    pub(super) host_may_work: bool,
    /// Whether the revision has been tried again after a report.
    pub(super) was_retried: bool,
    /// Whether the last task failed while its image was being fetched.
    pub(super) lacks_image: bool,
    /// Whether the slots were meant to move during a rollout, but no other node could try the revision in them.
    pub(super) is_stranded: bool,
    /// Whether a slot has failed to return to the previous revision since the last failure.
    pub(super) cannot_restore: bool,
    error: String,
    /// The start of the wait for the next retry.
    since: Instant,
    /// The number of times that the wait has run out.
    timeouts: u32,
    signs: Option<Signs>,
}

/// The circumstances whose change is a reason to try again at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Signs {
    /// Whether a check of the host has found a problem that blocks the service.
    pub(super) is_blocked: bool,
    pub(super) image_is_here: bool,
    pub(super) image_is_in_cluster: bool,
}

impl Failing {
    pub(super) fn new(rollout: Option<RolloutId>) -> Self {
        Self { rollout, ..Self::default() }
    }

    /// Records another failed task. `lacks_image` is `true` if it failed while its image was being fetched.
    pub(super) fn add(&mut self, now: Instant, task: &Task, lacks_image: bool) {
        let report = &task.report;
        self.count = self.count.saturating_add(1);
        self.last_task = self.last_task.max(task.number);
        self.since = now;
        self.host_may_work = false;
        self.lacks_image = lacks_image;
        // Without the id, tasks that fail for the same reason have the same error.
        self.error = report.error.replace(&report.id.to_string(), "TASK");

        if let Some(trial) = task.trial {
            self.trials.entry(report.slot).or_insert((trial.direction, report.id));
        }
    }

    /// Updates the reported conclusion, and returns its cause.
    pub(super) fn conclude(&mut self, now: Instant, evidence: &Evidence, goal: &Goal<'_>, revision: u64) -> Cause {
        let before = self.reported.take();
        let cause_before = before.as_ref().map(|before| before.cause);
        let was_moving = before.as_ref().is_some_and(|before| before.cause == Cause::Unknown && before.avoid);
        self.is_stranded |= was_moving && evidence.has_no_slot_to_try();

        // No other node tries the target of a paused update, so the conclusion must outlast its witness.
        let is_paused = goal.stage == Stage::Frozen && goal.base.is_some() && goal.target.revision == revision;
        let cause = if evidence.starts_elsewhere {
            Cause::Host
        } else if evidence.fails_elsewhere || (is_paused && cause_before == Some(Cause::Revision)) {
            Cause::Revision
        } else if evidence.runs_here || cause_before == Some(Cause::Host) {
            Cause::Host
        } else if evidence.has_alternative() && !self.is_stranded {
            Cause::Unknown
        } else {
            Cause::Revision
        };
        if cause == Cause::Host && cause_before != Some(cause) {
            self.since = now;
        }

        let avoid = match cause {
            Cause::Host => true,
            // The empty slot tries the revision on another node, so that no further task has to stop.
            Cause::Unknown if self.cannot_restore && evidence.can_move => true,
            // If the rollout reaches another node anyway, the healthy tasks on this node do not have to move.
            Cause::Unknown => was_moving || !evidence.others_follow || goal.base.is_none(),
            // The failed slots must stay here, so that they count against the rollout.
            Cause::Revision => !evidence.is_rolling_out && !is_paused,
        };
        // Only a start on another node proves that this host differs. A share may have failed since a start here.
        let is_proven = evidence.starts_elsewhere || before.as_ref().is_some_and(|before| before.is_condition);

        self.reported = Some(StartFailure {
            cause,
            avoid,
            restoring: cause == Cause::Unknown && !avoid && before.as_ref().is_none_or(|before| before.restoring),
            is_condition: cause == Cause::Host && is_proven,
            // Keeping the first error saves a change of the report for each failure.
            error: before.map_or_else(|| self.error.clone(), |before| before.error),
        });
        cause
    }

    /// Returns `true` if something has changed that may have fixed the problem.
    pub(super) fn may_have_recovered(&mut self, signs: Signs, evidence: &Evidence) -> bool {
        let before = self.signs.replace(signs).unwrap_or(signs);
        let Some(reported) = self.reported.as_ref().filter(|reported| reported.avoid) else { return false };

        // An image also appears in the cluster when the next node fetches it, which says nothing about this node.
        let has_appeared =
            reported.cause == Cause::Revision && signs.image_is_in_cluster && !before.image_is_in_cluster;
        let has_arrived = has_appeared || (signs.image_is_here && !before.image_is_here);

        (before.is_blocked && !signs.is_blocked)
            || (self.lacks_image && has_arrived)
            || (self.host_may_work && !evidence.is_rolling_out)
    }

    /// Returns `true` if the node has been avoided for long enough. `is_disruptive` means that a retry may stop a task
    /// that runs elsewhere.
    pub(super) fn has_timed_out(&self, now: Instant, evidence: &Evidence, is_disruptive: bool) -> bool {
        let Some(reported) = self.reported.as_ref().filter(|reported| reported.avoid) else { return false };

        let backoff = RETRY_MIN.saturating_mul(1 << self.timeouts.min(8)).min(RETRY_MAX);
        let wait = match reported.cause {
            Cause::Host if is_disruptive => RETRY_DISRUPTIVE,
            Cause::Host => backoff,
            // A slot takes its restart delay along. It must not return before the other node has tried it.
            Cause::Unknown => backoff.saturating_add(evidence.delay_elsewhere),
            // The slots must reach every other node before they return here.
            Cause::Revision if evidence.can_move && evidence.slots_elsewhere > 0 => return false,
            Cause::Revision => RETRY_MAX,
        };
        let awaits_result = reported.cause != Cause::Host && evidence.is_starting_elsewhere;
        now.since(self.since) >= wait && !awaits_result
    }

    /// Withdraws the report, so that slots may return. One more failure is enough to report the revision again.
    pub(super) fn retry(&mut self, has_timed_out: bool) {
        let timeouts = self.timeouts.saturating_add(u32::from(has_timed_out));
        *self = Self { timeouts, was_retried: true, ..Self::new(self.rollout) };
    }
}
