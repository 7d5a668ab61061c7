//! Describes the snapshot behind a volume export or a node backup.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The response header that contains a [`SnapshotReport`] as JSON.
pub const HEADER: &str = "shoal-snapshot";
/// The longest pause unless a client or a schedule sets another limit.
pub const PAUSE_DEFAULT: Duration = Duration::from_secs(5);
/// The longest pause that a client may allow.
pub const PAUSE_MAX: Duration = Duration::from_hours(1);

/// How the contents of an archive were captured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotReport {
    /// Always `true`: the archive shows the files as they were at one instant.
    pub consistent: bool,
    /// Whether the files were cloned instead of copied.
    pub reflink: bool,
    pub paused_tasks: u64,
    pub paused_ms: u64,
}
