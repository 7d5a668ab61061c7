//! The update settings of a service and the state of its rollout.
//!
//! This module only defines the data. [`crate::plan::rollout`] contains the logic. See
//! `docs/internals/rollouts.md#rollouts`.

use serde::{Deserialize, Serialize};

use super::canary::Phase;
use super::history::Ended;
use crate::id::{RolloutId, ServiceId, TaskId};
use crate::wire::extension::{Extensible, Field, extension_field};

/// Controls how slots are updated to another revision. The names and defaults are Docker's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UpdateConfig {
    /// The maximum number of slots that are updated at the same time, or 0 for no limit. The default is 1.
    pub parallelism: u32,
    /// The time that a new task must run, in addition to `monitor_ms`, before the next slot starts. The default is 0.
    pub delay_ms: u64,
    /// The slot's update has failed if its new task exits within this time. The default is 5 s.
    pub monitor_ms: u64,
    pub failure_action: FailureAction,
    /// The fraction of slots that may fail before `failure_action` applies, in parts per million. The default is 0.
    pub failure_ratio_max_ppm: u32,
    pub order: UpdateOrder,
}

/// The action to take when too many slots have failed to update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FailureAction {
    /// Updates no further slots until an operator intervenes.
    #[default]
    Pause,
    /// Ignores the failures and updates the remaining slots.
    Continue,
    /// Returns to the last revision that was rolled out completely.
    Rollback,
}

/// The order in which a slot's old task stops and its new task starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum UpdateOrder {
    /// The old task stops before the new task starts.
    #[default]
    StopFirst,
    /// The new task starts first. The old task stops once the new task has run for the monitor time.
    StartFirst,
}

impl Default for UpdateConfig {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay_ms: 0,
            monitor_ms: 5_000,
            failure_action: FailureAction::Pause,
            failure_ratio_max_ppm: 0,
            order: UpdateOrder::StopFirst,
        }
    }
}

impl UpdateConfig {
    /// Returns `true` if the times and the failure ratio are within their limits.
    pub fn is_bounded(&self) -> bool {
        self.delay_ms <= DELAY_MS_MAX && self.monitor_ms <= DELAY_MS_MAX && self.failure_ratio_max_ppm <= 1_000_000
    }
}

/// The first format in which a first version must prove itself, and a rollout waits for blocked slots. Earlier
/// releases monitor no task of a first version, and would roll back a version that has worked.
pub const FORMAT_WITH_PROOFS: u16 = 19;

/// The longest delay and monitor time: 30 days.
pub const DELAY_MS_MAX: u64 = 30 * 24 * 3_600 * 1_000;

/// A rollout, which starts with every write that changes the task spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// Unique to the write that started the rollout.
    pub id: RolloutId,
    /// The start time, in milliseconds since the Unix epoch on the author's clock.
    pub started_ms: u64,
    /// Whether an operator requested an earlier revision. Such a rollout uses the
    /// [`rollback`](super::service::ServiceSpec::rollback) settings.
    pub backward: bool,
}

/// The state of a rollout.
///
/// Nodes advance the state from the task reports that they see. The order of the variants breaks ties between
/// concurrent writes. See [`Ruling::rank`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Verdict {
    /// Slots are being updated.
    #[default]
    Progressing,
    /// All slots were updated. Later failures are not attributed to the rollout. A new service starts in this state.
    Completed,
    /// Too many slots failed. The remaining slots wait for an operator.
    Paused,
    /// Too many slots failed, and the slots are being rolled back.
    RolledBack,
    /// All slots were rolled back.
    RollbackCompleted,
    /// Too many slots also failed to roll back. The remaining slots wait for an operator.
    RollbackPaused,
}

impl Verdict {
    /// Returns `true` if slots are still being updated or rolled back, so that another verdict can follow.
    pub fn is_open(self) -> bool {
        matches!(self, Self::Progressing | Self::RolledBack)
    }

    /// Returns `true` if the slots should run the previous revision.
    pub fn is_back(self) -> bool {
        matches!(self, Self::RolledBack | Self::RollbackCompleted | Self::RollbackPaused)
    }

    /// Returns `true` if the rollout waits for an operator.
    pub fn is_paused(self) -> bool {
        matches!(self, Self::Paused | Self::RollbackPaused)
    }

    /// Returns `true` if all slots were updated or rolled back.
    pub fn is_completed(self) -> bool {
        matches!(self, Self::Completed | Self::RollbackCompleted)
    }

    /// Returns the verdict that pauses the slots in their current direction.
    pub(crate) fn paused(self) -> Self {
        if self.is_back() { Self::RollbackPaused } else { Self::Paused }
    }

    /// Returns the verdict that completes the current direction.
    pub(crate) fn completed(self) -> Self {
        if self.is_back() { Self::RollbackCompleted } else { Self::Completed }
    }
}

/// What has become of the current version of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub verdict: Verdict,
    /// Whether a replica has passed its monitor period, and at that time only blocked replicas were left.
    pub has_worked: bool,
}

impl Outcome {
    /// The outcome that nothing can follow.
    pub const DONE: Self = Self { verdict: Verdict::Completed, has_worked: true };

    /// Returns `true` while slots move one after another. A rollout that waits only for blocked slots is open too, but
    /// that can last for weeks.
    pub fn is_moving(self) -> bool {
        self.verdict.is_open() && !self.has_worked
    }

    /// Returns `true` if no further verdict can follow.
    pub fn is_final(self) -> bool {
        self.verdict.is_completed() && self.has_worked
    }

    /// Returns the state with which the history records the version that an operator has written.
    pub fn ended(self) -> Ended {
        match self.verdict {
            Verdict::RolledBack | Verdict::RollbackCompleted | Verdict::RollbackPaused => Ended::RolledBack,
            Verdict::Progressing | Verdict::Completed | Verdict::Paused if self.has_worked => Ended::Completed,
            Verdict::Progressing | Verdict::Completed => Ended::Replaced,
            Verdict::Paused => Ended::Paused,
        }
    }
}

impl From<Verdict> for Outcome {
    /// Returns the usual outcome of a verdict, in which a version has worked once it has completed.
    fn from(verdict: Verdict) -> Self {
        Self { verdict, has_worked: verdict.is_completed() }
    }
}

/// A verdict and its cause. This is the value of a [`Kind::Verdict`](crate::intent::key::Kind::Verdict) register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ruling {
    pub service: ServiceId,
    pub rollout: RolloutId,
    pub verdict: Verdict,
    /// One of the failed tasks that caused the verdict.
    pub task: Option<TaskId>,
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub canary: Phase,
    /// `None` if the verdict was written before format 17.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub basis: Option<Basis>,
    /// Whether the rollout has completed although its version has not worked. Read [`Self::outcome`] instead.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub is_unproven: bool,
    /// Whether the version has worked although the rollout has not completed. Read [`Self::outcome`] instead.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub has_worked_early: bool,
}

/// What the author of a verdict knew.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Basis {
    pub authority: Authority,
    /// The [`version`](super::service::Service::version) of the service.
    pub version: u64,
}

/// The right of a manager to decide about a rollout, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Authority {
    /// The manager is cut off from the majority, and from the manager on which the update was made.
    CutOff,
    /// The manager lacks a majority, but the operator is on its side: the update was made there, or the operator has
    /// confirmed a takeover.
    Operator,
    /// The manager has a majority, and no other [doubt](crate::knowledge::Knowledge::doubt).
    #[default]
    Full,
}

impl Ruling {
    /// Returns the ruling that records an outcome, without a cause.
    pub fn new(service: ServiceId, rollout: RolloutId, outcome: Outcome) -> Self {
        let Outcome { verdict, has_worked } = outcome;
        Self {
            service,
            rollout,
            verdict,
            task: None,
            canary: Phase::default(),
            basis: None,
            is_unproven: verdict == Verdict::Completed && !has_worked,
            has_worked_early: has_worked && !verdict.is_completed(),
        }
    }

    pub fn outcome(&self) -> Outcome {
        let has_worked = if self.verdict.is_completed() { !self.is_unproven } else { self.has_worked_early };
        Outcome { verdict: self.verdict, has_worked }
    }

    /// Orders concurrent verdicts. The greatest wins.
    ///
    /// A completion beats a failure with the same authority, and so does a version that has worked. Its author has
    /// seen the slots run the update, and may have reported that to the operator. Verdicts from before format 17 keep
    /// the order of those releases.
    pub(crate) fn rank(&self) -> (Authority, bool, bool, Self) {
        let is_completed = self.basis.is_some() && self.verdict == Verdict::Completed;
        let has_worked = self.has_worked_early && !self.verdict.is_back();
        (self.basis.map_or(Authority::Full, |basis| basis.authority), is_completed, has_worked, *self)
    }

    /// Returns `true` for a pause that ends when a manager without doubt sees it.
    pub fn is_provisional(&self) -> bool {
        self.verdict == Verdict::Paused && self.basis.is_some_and(|basis| basis.authority == Authority::CutOff)
    }
}

impl Extensible for Ruling {
    const EXTENSIONS: &'static [Field<Self>] = &[
        extension_field!(1, since 16, canary),
        extension_field!(2, since 17, basis),
        extension_field!(3, since 18, is_unproven),
        extension_field!(4, since 19, has_worked_early),
    ];
}
