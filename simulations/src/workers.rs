//! Workers: runs many scripts on all processors, each world in one thread, and catches panics of the core.

use std::panic;
use std::time::Instant;

use crate::parallel::each;
use crate::report::{Outcome, Report};
use crate::run::run;
use crate::script::Script;

/// Runs one script; a panic of the core becomes its outcome.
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

/// Runs one script and returns the report if it does not come right.
pub fn failure(script: &Script) -> Option<Report> {
    Some(run_one(script)).filter(|report| report.outcome != Outcome::Right)
}

/// Runs the scripts on all processors, and calls `before` when one begins and `after` when it has ended. Results come
/// in the order of the scripts. With `until_failure`, nothing more begins after one that did not come right.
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
    each(scripts, work, |report| !until_failure || report.outcome == Outcome::Right)
}

/// Runs scripts with a bug until one fails that comes right without it, and returns its report. `switch` turns the bug
/// on and off; `blameless` is called with each report that fails without it, too.
pub fn catch(scripts: &[Script], switch: impl Fn(bool), blameless: impl Fn(&Report)) -> Option<Report> {
    let mut left = scripts;
    loop {
        switch(true);
        let mut reports = run_all(left, true, |_| {}, |_| {});
        switch(false);
        let place = reports.iter().position(|report| report.outcome != Outcome::Right)?;
        let Some(without) = failure(&left[place]) else { return Some(reports.swap_remove(place)) };
        blameless(&without);
        left = &left[place + 1..];
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::options::Options;

    #[test]
    fn a_run_that_fails_without_the_bug_does_not_catch_it() {
        let mut options = Options::draw(1, 2);
        (options.safety_s, options.survivor) = (3, false);
        options.faults.clear();
        let right = Script::drawn(options.clone());
        // Nothing stays right for three seconds in no time.
        options.liveness_s = 0;
        let (wrong, blameless) = (Script::drawn(options), Cell::new(0));
        let caught = catch(&[wrong, right], |_| {}, |_| blameless.set(blameless.get() + 1));
        assert!(caught.is_none() && blameless.get() == 1, "{caught:?}");
    }
}
