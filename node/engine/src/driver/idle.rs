//! Detects when the views are out of date only because time has passed.
//!
//! The views contain ages and the results of anti-entropy, so they expire every second even if nothing happens.
//! Computing them takes time in proportion to the size of the cluster, and wakes every component that follows them. An
//! idle node therefore refreshes them less often in a larger cluster.

use std::time::Duration;

use shoal_cluster::plan::StateRef;
use tokio::time::Instant;

/// A node is idle once its state has been unchanged for this long. That is longer than any delay of the plan.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// The time between two refreshes, for each member.
const REFRESH_PER_MEMBER: Duration = Duration::from_millis(100);
const REFRESH_MAX: Duration = Duration::from_secs(5);

/// A value that changes whenever the replicated state does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct StateVersion {
    intent: u64,
    membership: u64,
    reports: u64,
    has_majority: bool,
    members: usize,
}

impl StateVersion {
    pub(super) fn of(state: StateRef<'_>) -> Self {
        Self {
            intent: state.intent.changes(),
            membership: state.membership.changes(),
            reports: state.reports.changes(),
            has_majority: state.membership.has_majority(),
            members: state.membership.members().len(),
        }
    }
}

#[derive(Debug)]
pub(super) struct IdleDetector {
    /// The version of the last views.
    version: StateVersion,
    /// The time of the first views with that version, or of a later command.
    changed_at: Instant,
    published_at: Instant,
    command_at: Option<Instant>,
}

impl IdleDetector {
    pub(super) fn new(now: Instant) -> Self {
        Self { version: StateVersion::default(), changed_at: now, published_at: now, command_at: None }
    }

    /// Records that views were published.
    pub(super) fn published(&mut self, now: Instant, version: StateVersion) {
        if version != self.version {
            self.version = version;
            self.changed_at = now;
        }
        self.published_at = now;
    }

    /// Records a command. Its sender may be waiting for the results of anti-entropy, as `shoal status` does.
    pub(super) fn record_command(&mut self, now: Instant) {
        self.changed_at = now;
        self.command_at = Some(now);
    }

    /// Returns `true` if the sender of a command may still be waiting for new views.
    pub(super) fn has_recent_command(&self, now: Instant) -> bool {
        self.command_at.is_some_and(|at| now < at + IDLE_AFTER)
    }

    /// Returns `true` if the last views are recent and lack no change of the state.
    pub(super) fn can_skip(&self, now: Instant, version: StateVersion) -> bool {
        let members = u32::try_from(version.members).unwrap_or(u32::MAX);
        let refresh = REFRESH_PER_MEMBER.saturating_mul(members).min(REFRESH_MAX);

        version == self.version
            && self.published_at >= self.changed_at + IDLE_AFTER
            && now < self.published_at + refresh
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn views_are_skipped_only_while_nothing_changes() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let version = StateVersion { members: 30, ..StateVersion::default() };
        let mut detector = IdleDetector::new(start);

        detector.published(at(0), version);
        assert!(!detector.can_skip(at(1_500), version), "the last views may lack a postponed plan");

        detector.published(at(1_500), version);
        assert!(detector.can_skip(at(4_499), version));
        assert!(!detector.can_skip(at(4_500), version));
        assert!(!detector.can_skip(at(1_501), StateVersion { reports: 1, ..version }));
        assert!(!detector.can_skip(at(1_501), StateVersion { has_majority: true, ..version }));

        detector.record_command(at(2_000));
        detector.published(at(2_000), version);
        assert!(!detector.can_skip(at(2_001), version));
    }
}
