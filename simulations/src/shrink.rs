//! Shrinks a failing script by removing faults, nodes and steps.
//!
//! The result fails with the same outcome and the same checker. Steps are removed in halves, then in quarters and so
//! on (Zeller's delta debugging), until the time budget is used up.

use std::time::{Duration, Instant};

use crate::options::{Fault, Options};
use crate::report::Report;
use crate::script::Script;
use crate::step::Timed;

/// The result of shrinking.
#[derive(Clone, Debug)]
pub struct Shrunk {
    pub script: Script,
    /// The number of candidate scripts that were run.
    pub tried: usize,
}

/// The smallest cluster that is tried.
const NODES_MIN: usize = 2;

/// Returns a smaller script that fails in the same way, or `None` if the script does not fail.
///
/// `failure` runs a script and returns its report if it fails. No new run starts after `budget` has elapsed.
pub fn shrink(script: &Script, budget: Duration, failure: impl Fn(&Script) -> Option<Report>) -> Option<Shrunk> {
    let kind = failure(script)?.outcome.kind();
    let mut search = Search { failure, kind, until: Instant::now() + budget, tried: 0 };
    let mut best = script.clone();

    loop {
        let before = size(&best);
        search.faults(&mut best);
        search.nodes(&mut best);
        search.steps(&mut best);
        search.time(&mut best);
        if size(&best) == before || search.is_over() {
            return Some(Shrunk { script: best, tried: search.tried });
        }
    }
}

fn size(script: &Script) -> (usize, usize, usize, u64) {
    (script.options.nodes, script.options.faults.len(), script.steps.len(), script.options.safety_s)
}

struct Search<F> {
    failure: F,
    kind: String,
    until: Instant,
    tried: usize,
}

impl<F: Fn(&Script) -> Option<Report>> Search<F> {
    fn is_over(&self) -> bool {
        Instant::now() >= self.until
    }

    /// Adopts the smaller script if it fails in the same way.
    fn take(&mut self, best: &mut Script, smaller: Script) -> bool {
        if self.is_over() {
            return false;
        }

        self.tried += 1;
        let alike = (self.failure)(&smaller).is_some_and(|report| report.outcome.kind() == self.kind);
        if alike {
            *best = smaller;
        }
        alike
    }

    fn faults(&mut self, best: &mut Script) {
        let on: Vec<Fault> = best.options.faults.iter().copied().collect();
        for fault in on {
            let mut smaller = best.clone();
            smaller.options.faults.remove(&fault);
            self.take(best, smaller);
        }

        // Each function disables a later phase of the run and returns whether that phase was enabled.
        let phases: [fn(&mut Options) -> bool; 5] = [
            |options| std::mem::take(&mut options.survivor),
            |options| std::mem::take(&mut options.loss),
            |options| std::mem::take(&mut options.drain),
            |options| std::mem::take(&mut options.join),
            |options| options.horizon_s.take().is_some(),
        ];
        for switch_off in phases {
            let mut smaller = best.clone();
            if switch_off(&mut smaller.options) {
                self.take(best, smaller);
            }
        }
    }

    fn nodes(&mut self, best: &mut Script) {
        for nodes in
            [best.options.nodes / 4, best.options.nodes / 2, best.options.nodes * 3 / 4, best.options.nodes - 1]
        {
            if (NODES_MIN..best.options.nodes).contains(&nodes) {
                let mut smaller = best.clone();
                smaller.options.nodes = nodes;
                self.take(best, smaller);
            }
        }
    }

    fn steps(&mut self, best: &mut Script) {
        let mut chunk = best.steps.len().div_ceil(2);
        while chunk > 0 && !self.is_over() {
            let mut from = 0;
            while from < best.steps.len() {
                let mut smaller = best.clone();
                let until = (from + chunk).min(smaller.steps.len());
                smaller.steps.drain(from..until);
                if !self.take(best, smaller) {
                    from += chunk;
                }
            }
            chunk = if chunk == 1 { 0 } else { chunk.div_ceil(2) };
        }
    }

    /// Ends the fault phase shortly after the last step.
    fn time(&mut self, best: &mut Script) {
        let last_ms = best.steps.iter().map(|Timed { at_ms, .. }| *at_ms).max().unwrap_or(0);
        let safety_s = last_ms / 1_000 + 1;
        if safety_s < best.options.safety_s {
            let mut smaller = best.clone();
            smaller.options.safety_s = safety_s;
            self.take(best, smaller);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Sabotage;
    use crate::workers::{failure, run_one};

    #[test]
    fn shrunk_script_fails_in_the_same_way() {
        let mut options = Options::draw(5, 5);
        options.sabotage = Some(Sabotage::KeepTasks);
        options.survivor = false;
        options.liveness_s = 10;
        options.safety_s = 50;
        options.faults = [Fault::Crash, Fault::Loss].into();
        let script = Script::drawn(options);

        // A limit on the runs, unlike a limit on the time, gives the same result on a busy machine.
        let runs = std::cell::Cell::new(0);
        let limited = |script: &Script| (runs.replace(runs.get() + 1) < 16).then(|| failure(script)).flatten();
        let shrunk = shrink(&script, Duration::from_hours(1), limited).expect("a node that keeps its tasks fails");

        assert!(shrunk.script.steps.len() < script.steps.len() && shrunk.tried > 0, "{} tried", shrunk.tried);
        assert!(shrunk.script.options.faults.is_empty(), "{:?}", shrunk.script.options.faults);
        assert_eq!(run_one(&shrunk.script).outcome.kind(), run_one(&script).outcome.kind());
    }

    #[test]
    fn passing_script_is_not_shrunk() {
        let mut options = Options::draw(1, 2);
        options.safety_s = 3;
        options.survivor = false;
        options.faults.clear();
        assert!(shrink(&Script::drawn(options), Duration::ZERO, failure).is_none());
    }
}
