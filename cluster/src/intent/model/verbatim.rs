//! Keeps fields that clients expect to read back unchanged, although shoal normalises or ignores them.
//!
//! Deployment tools compare what they read with what they would write. This crate stores the original text for them
//! and bases a decision only on [`HEARTBEAT`] and [`TASK_HISTORY`].
//! See `docs/internals/operations.md#reading-back`.

use alloc::collections::BTreeMap;
use alloc::string::String;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::edits::{self, Editable, changes_field};
use super::service::settings::Combiner;
use crate::intent::index::index;
use crate::intent::key::Key;
use crate::intent::{Entry, Intent};
use crate::limits::{TASK_HISTORY_LIMIT_MAX, TASK_HISTORY_PER_SLOT, VERBATIM_BYTES_MAX};
use crate::wire;
use crate::wire::extension::{Extensible, Field};

/// The original text of each field, by field name.
pub type Verbatim = BTreeMap<String, String>;

/// The cluster-wide settings, which correspond to Docker's `SwarmSpec`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Increases by one with each accepted write.
    pub version: u64,
    /// Docker's `Version.Index`, which an update must name. It is not stored but computed when the register is read.
    #[serde(skip)]
    pub index: u64,
    /// The time of the last write, in milliseconds since the Unix epoch on the author's clock.
    pub updated_ms: u64,
    pub verbatim: Verbatim,
}

impl Extensible for Settings {
    const EXTENSIONS: &'static [Field<Self>] = &[changes_field()];
}

impl Editable for Settings {
    fn combine(&mut self, other: &Self, combiner: &mut Combiner<'_>) {
        let Self { version, index: _, updated_ms: _, verbatim } = self;

        *version = (*version).max(other.version);
        combiner.map("fields", verbatim, &other.verbatim);
    }

    fn is_valid(&self) -> bool {
        wire::encode(&self.verbatim).len() <= VERBATIM_BYTES_MAX
    }
}

/// The field with Swarm's heartbeat period, in nanoseconds. It is stored only if an operator has set it.
pub const HEARTBEAT: &str = "/Dispatcher/HeartbeatPeriod";

/// Swarm replaces the tasks of a node that has missed this many heartbeats.
pub const HEARTBEATS_MISSED: u32 = 3;

/// Swarm's default delay. A shorter heartbeat asks for a quicker failover, so it must not add a delay.
pub const FAILOVER_DELAY_MIN: Duration = Duration::from_secs(15);

/// Returns how long a node must be down before its tasks are replaced, under these settings.
pub fn failover_delay(settings: &Verbatim) -> Duration {
    let period = settings.get(HEARTBEAT).and_then(|text| text.parse().ok()).map(Duration::from_nanos);
    period.map(|period| period * HEARTBEATS_MISSED).filter(|delay| *delay >= FAILOVER_DELAY_MIN).unwrap_or_default()
}

/// The field of `--task-history-limit`. It is stored only if it differs from the default.
pub const TASK_HISTORY: &str = "/Orchestration/TaskHistoryRetentionLimit";

/// Returns how many tasks each slot lists, including its current task, if an operator has set that.
pub fn task_history_limit(settings: &Verbatim) -> Option<usize> {
    let limit: i64 = settings.get(TASK_HISTORY)?.parse().ok()?;
    // In Swarm, a negative number means no limit.
    Some(usize::try_from(limit).unwrap_or(usize::MAX).clamp(1, TASK_HISTORY_LIMIT_MAX))
}

/// Returns how many finished tasks a node reports for each slot.
pub fn finished_tasks_kept(settings: &Verbatim) -> usize {
    task_history_limit(settings).map_or(0, |limit| limit - 1).max(TASK_HISTORY_PER_SLOT)
}

impl Intent {
    /// Returns the cluster-wide settings, or the defaults if none were written.
    pub fn settings(&self) -> Settings {
        let written = self.registers.get(&Key::settings()).and_then(|register| {
            let settings = edits::merge::<Settings>(register.versions())?.record;
            Some(Settings { index: index(settings.version, register), ..settings })
        });
        written.unwrap_or(Settings { index: 1, ..Settings::default() })
    }

    /// Replaces the cluster-wide settings.
    pub fn write_settings(&mut self, wall_ms: u64, verbatim: Verbatim) -> Entry {
        let before = self.settings();
        let settings = Settings { version: before.version.saturating_add(1), index: 0, updated_ms: wall_ms, verbatim };
        self.edit(wall_ms, Key::settings(), Some(&before), &settings)
    }
}
