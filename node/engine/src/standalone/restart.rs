//! Decides whether and when a restart policy starts a container again.

use std::time::Duration;

use super::{Error, Record, Status};
use crate::container::config::{HostConfig, RestartCondition as Policy};

const DELAY_MIN_MS: u64 = 100;
const DELAY_MAX_MS: u64 = 60_000;
/// A run of this length resets the delay.
const STABLE_RUN_MS: u64 = 10_000;

/// Returns the policy and its maximum number of restarts, which is 0 if there is no limit.
fn policy(host: &HostConfig) -> (Policy, i64) {
    (host.restart_policy.name, host.restart_policy.maximum_retry_count)
}

pub(super) fn has_policy(host: &HostConfig) -> bool {
    !matches!(host.restart_policy.name, Policy::No | Policy::Unset)
}

pub(super) fn check(host: &HostConfig) -> Result<(), Error> {
    let reason = match policy(host) {
        (_, ..=-1) => "maximum retry count cannot be negative",
        (Policy::Always | Policy::UnlessStopped | Policy::No | Policy::Unset, 1..) => {
            "maximum retry count can only be used with 'on-failure'"
        }
        _ if has_policy(host) && host.auto_remove => "a container with --rm (AutoRemove) cannot have one",
        _ => return Ok(()),
    };
    Err(Error::Invalid(format!("invalid restart policy: {reason}")))
}

/// Returns `true` if the policy restarts a container that has just exited or failed to restart.
pub(super) fn is_due(record: &Record) -> bool {
    let state = &record.state;
    let applies = match policy(&record.host) {
        (Policy::Always | Policy::UnlessStopped, _) => true,
        (Policy::OnFailure, max) => state.exit_code != 0 && (max == 0 || i64::from(state.restart_count) < max),
        (Policy::No | Policy::Unset, _) => false,
    };
    applies && !state.is_stopped_by_user
}

/// Returns `true` if the policy starts an exited container after a reboot or a full stop of the daemon.
pub(super) fn is_due_at_boot(record: &Record) -> bool {
    record.state.status == Status::Exited && (is_due(record) || policy(&record.host).0 == Policy::Always)
}

/// Records that a restart is scheduled after a run of `ran_ms`, and returns its delay.
pub(super) fn schedule(record: &mut Record, ran_ms: u64) -> Duration {
    let state = &mut record.state;
    let last = if ran_ms >= STABLE_RUN_MS { 0 } else { state.restart_delay_ms };

    state.status = Status::Restarting;
    state.restart_count = state.restart_count.saturating_add(1);
    state.restart_delay_ms = last.saturating_mul(2).clamp(DELAY_MIN_MS, DELAY_MAX_MS);
    Duration::from_millis(state.restart_delay_ms)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::config::RestartPolicy;

    fn exited(name: Policy, max: i64, exit_code: i32) -> Record {
        let mut record = Record::default();
        record.host.restart_policy = RestartPolicy { name, maximum_retry_count: max };
        record.state.status = Status::Exited;
        record.state.exit_code = exit_code;
        record
    }

    #[test]
    fn only_always_overrides_a_stop_at_boot() {
        for name in [Policy::No, Policy::OnFailure, Policy::UnlessStopped, Policy::Always] {
            let mut record = exited(name, 0, 1);
            assert_eq!(is_due_at_boot(&record), name != Policy::No);

            record.state.is_stopped_by_user = true;
            assert!(!is_due(&record));
            assert_eq!(is_due_at_boot(&record), name == Policy::Always);

            record.state.status = Status::Created;
            assert!(!is_due_at_boot(&record));
        }
    }

    #[test]
    fn delay_doubles_until_the_retries_are_used_up() {
        assert!(!is_due(&exited(Policy::OnFailure, 0, 0)));

        let mut record = exited(Policy::OnFailure, 12, 1);
        let mut delays = Vec::new();
        while is_due(&record) {
            delays.push(schedule(&mut record, 0).as_millis());
        }

        assert_eq!(delays[..3], [100, 200, 400]);
        assert_eq!(delays[9..], [51_200, 60_000, 60_000]);
        assert_eq!(schedule(&mut record, STABLE_RUN_MS).as_millis(), 100);
    }
}
