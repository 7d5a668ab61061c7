//! The container labels that make tasks privileged or put them in the host's PID namespace.
//!
//! Docker's service spec has no fields for them. See `docs/reference/containers.md#privileged-tasks`.

use super::TaskSpec;

pub const PRIVILEGED_LABEL: &str = "shoal.privileged";
pub const PID_LABEL: &str = "shoal.pid";

/// The first format whose nodes all apply these labels. Older nodes would run the tasks without them.
pub const FORMAT_WITH_HOST_ACCESS: u16 = 19;

impl TaskSpec {
    pub fn is_privileged(&self) -> bool {
        self.labels.get(PRIVILEGED_LABEL).is_some_and(|value| value == "on")
    }

    pub fn has_host_pids(&self) -> bool {
        self.labels.get(PID_LABEL).is_some_and(|value| value == "host")
    }

    /// Returns `true` if this spec needs [`FORMAT_WITH_HOST_ACCESS`], and the spec that it replaces does not.
    pub fn gains_host_access(&self, previous: Option<&Self>) -> bool {
        (self.is_privileged() && !previous.is_some_and(Self::is_privileged))
            || (self.has_host_pids() && !previous.is_some_and(Self::has_host_pids))
    }
}
