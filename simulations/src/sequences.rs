//! The explorer runs every short sequence of [`commands`] and [`events`] on real cores, and applies eight [`rules`].
//!
//! The search is breadth first, so the first failure of each kind is the shortest. See
//! `docs/internals/testing.md#sequences`.

mod commands;
mod console;
mod events;
mod known;
mod machines;
mod model;
mod nodes;
mod requests;
mod rules;
mod scenario;
mod sequence;
mod shop;

use std::collections::BTreeMap;
use std::panic::{self, AssertUnwindSafe};

use shoal_cluster::seed::Stream;

pub use self::known::Pattern;
pub use self::model::Harm;
use self::nodes::Nodes;
pub use self::rules::Rule;
use self::scenario::Scenario;
use self::sequence::Step;
pub use self::sequence::{Family, Layout, STEPS_MAX, Sequence, SequenceError};
use crate::options::seed_bytes;
use crate::parallel;

/// A harm, and the sequence whose last step has caused it.
#[derive(Clone, Debug)]
pub struct Failure {
    pub sequence: Sequence,
    /// The seed of the world, which decides the delays of messages and containers.
    pub seed: u64,
    pub harm: Harm,
}

#[derive(Debug, Default)]
pub struct Findings {
    /// The number of sequences that ran until the cluster was quiet.
    pub sequences: usize,
    pub failures: Vec<Failure>,
}

/// The sequences that one search enumerates.
#[derive(Clone, Copy, Debug)]
pub struct Search {
    pub layout: Layout,
    pub family: Family,
    /// The number of steps in the longest sequences, and in the longest sequences that have a hurried step.
    pub depth: usize,
    pub hurried_depth: usize,
    /// Whether the one step from the other family is always a basic step on at most one node, and nodes that run the
    /// same services count as interchangeable until a step names one of them.
    pub is_basic: bool,
    pub seed: u64,
}

/// The result of one further step.
struct Branch {
    sequence: Sequence,
    harms: Vec<Harm>,
    /// Identifies the state after the step, or is `None` if the core has panicked.
    state: Option<State>,
}

enum State {
    Quiet { fingerprint: u64 },
    Hurried,
}

impl Search {
    /// Runs all sequences, the shortest first.
    pub fn run(&self) -> Findings {
        let root = Sequence { layout: self.layout, steps: Vec::new() };
        let mut start = Scenario::new(self.layout, self.seed);
        let mut seen = BTreeMap::from([(start.fingerprint(), vec![root.clone()])]);

        let mut findings = Findings::default();
        findings.add(&root, self.seed, start.model.harms);
        let mut frontier = vec![root];
        while !frontier.is_empty() {
            let branches = parallel::each(&frontier, |parent| self.expand(parent), |_| true);
            frontier.clear();

            for Branch { sequence, harms, state } in branches.into_iter().flatten() {
                findings.add(&sequence, self.seed, harms);
                let is_new = match state {
                    Some(State::Quiet { fingerprint }) => {
                        findings.sequences += 1;
                        self.is_new(seen.entry(fingerprint).or_default(), &sequence)
                    }
                    Some(State::Hurried) => true,
                    None => false,
                };
                if is_new && sequence.steps.len() < self.depth_of(&sequence) {
                    frontier.push(sequence);
                }
            }
        }
        findings
    }

    fn depth_of(&self, sequence: &Sequence) -> usize {
        if sequence.is_hurried() { self.hurried_depth } else { self.depth }
    }

    fn has_foreign_step(&self, sequence: &Sequence) -> bool {
        sequence.count(self.family) < sequence.steps.len()
    }

    /// Returns `true` unless an earlier sequence has reached the same state, and can continue in all the same ways.
    fn is_new(&self, earlier: &mut Vec<Sequence>, sequence: &Sequence) -> bool {
        let is_covered = earlier.iter().any(|other| {
            self.has_foreign_step(other) <= self.has_foreign_step(sequence)
                && other.is_hurried() <= sequence.is_hurried()
        });
        if !is_covered {
            earlier.push(sequence.clone());
        }
        !is_covered
    }

    /// Returns the steps that may follow a sequence.
    fn next_steps(&self, sequence: &Sequence, scenario: &Scenario) -> Vec<Step> {
        let mut steps = Step::applicable(scenario, if self.is_basic { scenario.alike } else { Nodes::NONE });
        steps.retain(|step| {
            let is_basic = step.kind.is_basic && step.nodes.len() <= 1;
            step.kind.family == self.family || (!self.has_foreign_step(sequence) && (is_basic || !self.is_basic))
        });

        // A hurried step needs a step after it.
        if !sequence.is_hurried() && sequence.steps.len() + 2 <= self.hurried_depth {
            let hurried: Vec<Step> = steps.iter().map(|step| Step { is_hurried: true, ..*step }).collect();
            steps.extend(hurried);
        }
        steps
    }

    /// Repeats a sequence, and takes each possible next step in a copy of its world.
    fn expand(&self, parent: &Sequence) -> Vec<Branch> {
        let mut scenario = Scenario::new(self.layout, self.seed);
        for step in &parent.steps {
            scenario.take(*step);
        }

        let mut branches = Vec::new();
        for step in self.next_steps(parent, &scenario) {
            let (harms, state) = take(&mut scenario.clone(), step);
            branches.push(Branch { sequence: parent.then(step), harms, state });
        }
        branches
    }

    /// Runs random sequences of the full depth, each in a world with its own seed.
    pub fn sample(&self, count: usize) -> Findings {
        let seeds: Vec<u64> = (self.seed..=u64::MAX).take(count).collect();
        let mut findings = Findings { sequences: seeds.len(), failures: Vec::new() };
        for walk in parallel::each(&seeds, |seed| self.walk(*seed), |_| true) {
            findings.failures.extend(walk.failures);
        }
        findings
    }

    fn walk(&self, seed: u64) -> Findings {
        let mut random = Stream::new(&seed_bytes(seed), "steps");
        let mut sequence = Sequence { layout: self.layout, steps: Vec::new() };
        let mut scenario = Scenario::new(self.layout, seed);
        let mut findings = Findings::default();
        findings.add(&sequence, seed, scenario.model.harms.clone());

        while sequence.steps.len() < self.depth {
            // Hurried steps and those of the other family would otherwise always come first.
            let is_ordinary = random.below((self.depth - sequence.steps.len()) as u64) > 0;
            let mut steps = self.next_steps(&sequence, &scenario);
            steps.retain(|step| !is_ordinary || step.kind.family == self.family);
            let is_hurried = random.below(self.depth as u64) == 0;
            steps.retain(|step| is_hurried || !step.is_hurried);
            if steps.is_empty() {
                break;
            }

            let step = steps[random.below(steps.len() as u64) as usize];
            sequence.steps.push(step);
            let (harms, state) = take(&mut scenario, step);
            findings.add(&sequence, seed, harms);
            if state.is_none() {
                break;
            }
        }
        findings
    }
}

impl Findings {
    fn add(&mut self, sequence: &Sequence, seed: u64, harms: Vec<Harm>) {
        // A harm before the first effect of the last step does not depend on its hurry.
        let mut sequence = sequence.clone();
        if let Some(last) = sequence.steps.last_mut() {
            last.is_hurried = false;
        }
        self.failures.extend(harms.into_iter().map(|harm| Failure { sequence: sequence.clone(), seed, harm }));
    }
}

/// Takes a step, and returns the harm that it has done and the state after it.
fn take(scenario: &mut Scenario, step: Step) -> (Vec<Harm>, Option<State>) {
    let known = scenario.model.harms.len();
    let state = panic::catch_unwind(AssertUnwindSafe(|| {
        scenario.take(step);
        if step.is_hurried { State::Hurried } else { State::Quiet { fingerprint: scenario.fingerprint() } }
    }));

    let mut harms = scenario.model.harms[known..].to_vec();
    if state.is_err() {
        let text = "the core or the simulator has panicked".to_owned();
        harms.push(Harm { rule: Rule::EverythingRuns, subject: "panic", text });
    }
    (harms, state.ok())
}

/// A sequence as a person would type it, with each harm after the step that has caused it.
#[derive(Debug)]
pub struct Replay {
    pub transcript: Vec<String>,
    pub failures: Vec<Failure>,
}

/// Runs one sequence. With `is_verbose`, the transcript also shows what happens to each container.
pub fn replay(sequence: &Sequence, seed: u64, is_verbose: bool) -> Result<Replay, SequenceError> {
    let mut scenario = Scenario::new(sequence.layout, seed);
    scenario.is_verbose = is_verbose;
    let mut done = Sequence { layout: sequence.layout, steps: Vec::new() };
    let mut findings = Findings::default();
    findings.add(&done, seed, scenario.model.harms.clone());

    for step in &sequence.steps {
        if !step.applies(&scenario) {
            return Err(SequenceError::DoesNotApply(step.to_string()));
        }

        done.steps.push(*step);
        let (harms, state) = take(&mut scenario, *step);
        for harm in &harms {
            scenario.say(format!("# >>> {}: {}", harm.rule.name(), harm.text));
        }
        findings.add(&done, seed, harms);
        if state.is_none() {
            break;
        }
    }
    Ok(Replay { transcript: scenario.transcript, failures: findings.failures })
}
