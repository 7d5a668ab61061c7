//! Records which assertions a run has reached.
//!
//! A checker passes if the workload never produces its subject, or if its exceptions always apply. Each checker
//! therefore calls [`Assertion::reach`] where it has something to compare. The command `assertions` fails if no run
//! has reached an assertion.

use std::cell::Cell;
use std::collections::BTreeSet;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A comparison that can fail. The name starts with the checker's module.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
pub enum Assertion {
    Addresses,
    Agreement,
    AgreementWithRelease,
    Constraints,
    Contents,
    Copies,
    Detection,
    Drained,
    Durability,
    Fenced,
    Followed,
    ForecastOfDrain,
    ForecastOfFailure,
    Forged,
    JobsCompleted,
    JobsStarted,
    Kept,
    Names,
    NamesFresh,
    Objects,
    OutcomesBase,
    OutcomesBlocked,
    OutcomesCompleted,
    OutcomesRollback,
    OutcomesWorked,
    Outsiders,
    Over,
    Overruled,
    OverruledConflicts,
    RebalancingEnds,
    RebalancingParallelism,
    Relay,
    Removed,
    Replicas,
    RolloutsBlocked,
    RolloutsParallelism,
    RolloutsStartFirst,
    RolloutsVerdicts,
    Room,
    SchedulesDue,
    SchedulesTicks,
    StartFailures,
    Stranded,
    Survivor,
    Tombstones,
    TrustCertificates,
    TrustKeys,
    TrustRevocations,
    Upgraded,
    VirtualServicesAddresses,
    VirtualServicesPorts,
    VolumesClaimed,
    VolumesHeld,
    VolumesOfSlots,
    WatchDurable,
    WatchHandover,
    WatchIncarnation,
    WatchSlots,
}

thread_local! {
    /// One bit for each assertion that the current run has reached. A run stays on one thread.
    static REACHED: Cell<u128> = const { Cell::new(0) };
}

impl Assertion {
    /// Records that the current run evaluates this assertion.
    pub(crate) fn reach(self) {
        REACHED.set(REACHED.get() | self.bit());
    }

    /// Like [`Self::reach`], for an assertion that cannot fail unless it has a subject.
    pub(crate) fn reach_if(self, has_subject: bool) {
        if has_subject {
            self.reach();
        }
    }

    fn bit(self) -> u128 {
        1_u128.checked_shl(self as u32).expect("there are at most 128 assertions")
    }

    /// Returns all assertions.
    pub fn all() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied()
    }
}

/// Returns the assertions that were reached on this thread since the last call.
pub(crate) fn take() -> BTreeSet<Assertion> {
    let reached = REACHED.take();
    Assertion::all().filter(|assertion| reached & assertion.bit() != 0).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    #[test]
    fn every_checker_records_an_assertion() {
        let without_checks = ["assertions.rs", "drift.rs", "exceptions.rs", "trials.rs", "witnessed.rs", "writers.rs"];
        for entry in fs::read_dir("src/checkers").expect("the folder exists") {
            let path = entry.expect("the folder is readable").path();
            if path.is_file() && !without_checks.iter().any(|name| path.ends_with(name)) {
                let source = fs::read_to_string(&path).expect("the file is readable");
                assert!(
                    source.contains(".reach(") || source.contains(".reach_if("),
                    "{} records no assertion",
                    path.display()
                );
            }
        }
    }
}
