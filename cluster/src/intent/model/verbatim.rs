//! Keeps fields that clients expect to read back unchanged, although shoal normalises or ignores them.
//!
//! Deployment tools compare what they read with what they would write. This crate stores the original text for them
//! and bases a decision only on [`HEARTBEAT`]. See `docs/internals/operations.md#reading-back`.

use alloc::collections::BTreeMap;
use alloc::string::String;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::intent::index::index;
use crate::intent::key::Key;
use crate::intent::{Entry, Intent};
use crate::wire::extension::{self, Extensible};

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

impl Extensible for Settings {}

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

impl Intent {
    /// Returns the cluster-wide settings, or the defaults if none were written.
    pub fn settings(&self) -> Settings {
        let written = self.registers.get(&Key::settings()).and_then(|register| {
            let (settings, _) = extension::decode::<Settings>(register.winner()?.value.as_ref()?).ok()?;
            Some(Settings { index: index(settings.version, register), ..settings })
        });
        written.unwrap_or(Settings { index: 1, ..Settings::default() })
    }

    /// Replaces the cluster-wide settings.
    pub fn write_settings(&mut self, wall_ms: u64, verbatim: Verbatim) -> Entry {
        let version = self.settings().version.saturating_add(1);
        let settings = Settings { version, index: 0, updated_ms: wall_ms, verbatim };
        self.write(wall_ms, Key::settings(), Some(extension::encode(&settings)))
    }
}
