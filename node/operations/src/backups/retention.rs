//! Decides which backups a retention removes. Their order comes from their branch, and never from a clock.

use std::collections::BTreeSet;

use shoal_api::backups::Retention;
use shoal_api::timestamp::rfc3339;

use super::catalog::{Backup, Catalog};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The Unix epoch was a Thursday, and weeks start on Monday.
const EPOCH_WEEKDAY: u64 = 3;

/// Names the period that contains a time.
type PeriodOf = fn(u64) -> String;

/// Returns the backups of one branch that have expired. Other branches keep all their backups.
///
/// The backups that changes have started are counted separately, so that no number of changes displaces the others.
pub(super) fn expired<'a>(
    catalog: &'a Catalog,
    branch: &str,
    cluster: &str,
    policy: Policy,
) -> impl Iterator<Item = &'a Backup> {
    let own = catalog.branch(branch).iter().filter(|one| one.origin.cluster == cluster);
    let (after_changes, others) = own.partition(|backup| backup.origin.follows_change);
    expired_among(others, policy).chain(expired_among(after_changes, Policy { has_next: false, ..policy }))
}

fn expired_among(own: Vec<&Backup>, policy: Policy) -> impl Iterator<Item = &Backup> {
    let mut times: Vec<u64> = own.iter().map(|backup| backup.time_ms).collect();
    if policy.has_next {
        times.push(policy.now_ms);
    }

    // Nothing proves that the data descends from the last unmarked backup, so it stays like the end of a branch.
    let mut kept = kept(&times, policy.keep, policy.now_ms);
    kept.extend(own.iter().rposition(|backup| !backup.is_marked()));

    let expired = own.into_iter().enumerate().filter(move |(index, backup)| !kept.contains(index) && !backup.has_twin);
    expired.map(|(_, backup)| backup)
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Policy {
    pub(super) keep: Retention,
    pub(super) now_ms: u64,
    /// Counts a further backup, which is about to be made.
    pub(super) has_next: bool,
}

/// Returns the positions of the backups that stay. `times` starts with the oldest backup.
fn kept(times: &[u64], keep: Retention, now_ms: u64) -> BTreeSet<usize> {
    if keep == Retention::default() {
        return (0..times.len()).collect();
    }

    let newest_first = || times.iter().copied().enumerate().rev();
    let mut kept: BTreeSet<usize> = newest_first().take(keep.last.max(1) as usize).map(|(index, _)| index).collect();

    let periods: [(u32, PeriodOf); 5] = [
        (keep.hourly, |ms| (ms / HOUR_MS).to_string()),
        (keep.daily, |ms| (ms / DAY_MS).to_string()),
        (keep.weekly, |ms| ((ms / DAY_MS + EPOCH_WEEKDAY) / 7).to_string()),
        (keep.monthly, |ms| rfc3339(ms).chars().take("2000-01".len()).collect()),
        (keep.yearly, |ms| rfc3339(ms).chars().take("2000".len()).collect()),
    ];
    for (count, period_of) in periods.into_iter().filter(|(count, _)| *count > 0) {
        let mut seen = BTreeSet::new();
        for (index, time_ms) in newest_first() {
            // A backup from the future belongs to an unknown period. It stays, and takes no other backup's place.
            if time_ms > now_ms + HOUR_MS {
                kept.insert(index);
                continue;
            }

            let needs_more_periods = seen.len() < count as usize;
            if needs_more_periods && seen.insert(period_of(time_ms)) {
                kept.insert(index);
            }
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept_hours(hours: &[u64], keep: Retention) -> Vec<u64> {
        let times: Vec<u64> = hours.iter().map(|hour| hour * HOUR_MS).collect();
        kept(&times, keep, 2_000 * HOUR_MS).into_iter().map(|index| hours[index]).collect()
    }

    #[test]
    fn each_period_keeps_its_last_backup() {
        let none = Retention::default();
        let hours = [0, 95, 96, 97, 743, 744, 800, 801];
        assert_eq!(kept_hours(&hours, none), hours);
        assert_eq!(kept_hours(&hours, Retention { last: 2, ..none }), [800, 801]);
        assert_eq!(kept_hours(&hours, Retention { hourly: 3, ..none }), [744, 800, 801]);
        assert_eq!(kept_hours(&hours, Retention { daily: 4, ..none }), [97, 743, 744, 801]);
        assert_eq!(kept_hours(&hours, Retention { weekly: 9, ..none }), [95, 97, 744, 801]);
        assert_eq!(kept_hours(&hours, Retention { monthly: 2, yearly: 5, ..none }), [743, 801]);
    }

    #[test]
    fn wrong_time_displaces_no_later_backup() {
        let none = Retention::default();
        assert_eq!(kept_hours(&[100, 9_000, 200], Retention { last: 1, ..none }), [200]);
        assert_eq!(kept_hours(&[100, 9_000, 200], Retention { daily: 2, ..none }), [100, 9_000, 200]);
        assert_eq!(kept_hours(&[100, 200, 0], Retention { daily: 2, ..none }), [200, 0]);
    }
}
