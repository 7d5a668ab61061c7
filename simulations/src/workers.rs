//! Runs many scripts in parallel, one thread per world, and catches panics in the core.

use std::panic;
use std::time::Instant;

use crate::parallel::each;
use crate::report::{Outcome, Report};
use crate::run::run;
use crate::script::Script;

/// Runs one script. A panic in the core becomes the run's outcome.
pub fn run_one(script: &Script) -> Report {
    let began = Instant::now();
    let caught = panic::catch_unwind(panic::AssertUnwindSafe(|| run(script)));
    let mut report = caught.unwrap_or_else(|cause| {
        let text =
            cause.downcast_ref::<String>().cloned().or_else(|| cause.downcast_ref::<&str>().map(|s| (*s).to_owned()));
        Report::crashed(script, text.unwrap_or_default())
    });
    report.wall = began.elapsed();
    report
}

/// Runs one script and returns the report if the run fails.
pub fn failure(script: &Script) -> Option<Report> {
    Some(run_one(script)).filter(|report| report.outcome != Outcome::Passed)
}

/// Runs the scripts on all processors and returns the reports in the order of the scripts.
///
/// Calls `before` and `after` around each run. With `until_failure`, no new run starts after the first failure.
pub fn run_all(
    scripts: &[Script],
    until_failure: bool,
    before: impl Fn(&Script) + Sync,
    after: impl Fn(&Report) + Sync,
) -> Vec<Report> {
    let work = |script: &Script| {
        before(script);
        let report = run_one(script);
        after(&report);
        report
    };
    each(scripts, work, |report| !until_failure || report.outcome == Outcome::Passed)
}

/// Returns the report of the first script that fails with a bug and passes without it.
///
/// `switch` turns the bug on and off. `fails_anyway` is called for each script that also fails without the bug.
pub fn catch(scripts: &[Script], switch: impl Fn(bool), fails_anyway: impl Fn(&Report)) -> Option<Report> {
    let mut left = scripts;
    loop {
        switch(true);
        let mut reports = run_all(left, true, |_| {}, |_| {});
        switch(false);

        let place = reports.iter().position(|report| report.outcome != Outcome::Passed)?;
        let Some(without) = failure(&left[place]) else { return Some(reports.swap_remove(place)) };
        fails_anyway(&without);
        left = &left[place + 1..];
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::options::Options;

    #[test]
    fn unrelated_failure_does_not_catch_the_bug() {
        let mut options = Options::draw(1, 2);
        options.safety_s = 3;
        options.survivor = false;
        options.faults.clear();
        let passing = Script::drawn(options.clone());

        // The checks must pass for three seconds, which is impossible with a time limit of zero.
        options.liveness_s = 0;
        let failing = Script::drawn(options);

        let unrelated = Cell::new(0);
        let caught = catch(&[failing, passing], |_| {}, |_| unrelated.set(unrelated.get() + 1));
        assert!(caught.is_none() && unrelated.get() == 1, "{caught:?}");
    }
}
