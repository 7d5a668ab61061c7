//! Checks shoal's promises where features meet each other and meet failures.
//!
//! Each case puts a new cluster into a state, starts a fault, gives a command, probes the cluster, and repairs
//! everything. More probes then restart, roll back and restore, and a checker judges the recorded history. The test
//! sees only what users see, and uses no code of shoal. See `docs/internals/testing.md#promises`.

mod application;
mod checker;
mod commands;
mod faults;
mod grid;
mod history;
mod known;
mod machines;
mod operator;
mod probes;
mod receiver;
mod setup;
mod states;
mod storage;
mod tasks;
mod timeline;
mod world;
mod writers;

use std::collections::BTreeSet;
use std::env;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::support::PROGRAM;
use crate::support::harness::{self, Trial};
use crate::support::suites::Suite;
use crate::upgrade::{released_binary, releases};
use checker::Violation;
use grid::Case;
use history::{Event, History};
use world::World;

/// Selects the cases. See [`grid::select`].
const SELECTION: &str = "SHOAL_PROMISES";
/// Another binary to test. The list of known failures does not apply to it.
const BINARY: &str = "SHOAL";
const PASSES_OF_FIXED_CASE: usize = 3;

/// A test of the promise test itself, which needs no nodes.
type OwnTest = fn() -> Result<()>;

/// Returns a suite for each case, so that cases run side by side, and a suite that checks the test itself.
pub(crate) fn suites() -> Result<Vec<Suite>> {
    let mut suites = Vec::new();
    for case in grid::select(env::var(SELECTION).ok().as_deref()).context(SELECTION)? {
        let name = case.name();
        suites.push(Suite::new(&format!("promises/{name}"), vec![harness::trial(&name, move || test(case))]));
    }

    let own_tests: &[(&str, OwnTest)] = harness::named_by_function![
        checker::examples::every_rule_can_fail,
        grid::every_pair_has_a_case,
        known::list_hides_nothing_else,
    ];
    let trials = own_tests.iter().map(|&(name, test)| Trial::test(name, move || Ok(test()?)));
    suites.push(Suite::new("promises/checker", trials.collect()));
    Ok(suites)
}

fn test(case: Case) -> Result<()> {
    let other_binary = env::var_os(BINARY).map(PathBuf::from);
    let listed = if other_binary.is_some() { None } else { known::failures()?.remove(&case.name()) };

    let mut attempt = Attempt::run(case, other_binary.as_deref())?;
    // Some known faults depend on a race, so a listed case counts as fixed only if it passes several times in a row.
    for _ in 1..PASSES_OF_FIXED_CASE {
        if listed.is_some() && attempt.outcome.is_ok() && attempt.violations.is_empty() {
            drop(attempt);
            attempt = Attempt::run(case, other_binary.as_deref())?;
        }
    }

    let Attempt { world, set_up_events, outcome, violations } = attempt;
    let broken: BTreeSet<_> = violations.iter().map(|violation| violation.rule).collect();
    let Err(error) = outcome.and_then(|()| known::compare(listed.as_ref(), &broken)) else {
        for violation in violations {
            println!("     known failure of {violation}");
        }
        return Ok(());
    };

    let name = case.name();
    let logs = Path::new(env!("CARGO_TARGET_TMPDIR")).join("promises").join(&name);
    world.machines.save_logs(&logs)?;
    let binary = other_binary.map_or_default(|path| format!("{BINARY}={} ", path.display()));
    Err(error.context(format!(
        "\n{}\n\nThe logs are in {}. To repeat this case, run:\n    {binary}{SELECTION}={name} scripts/test --test \
         promises\n{name}",
        timeline::format(&world.history.entries(), set_up_events, &violations),
        logs.display()
    )))
}

/// One run of a case.
struct Attempt {
    world: World,
    /// The number of events that the timeline leaves out, because every case has them.
    set_up_events: usize,
    /// An error if the test itself could not go on.
    outcome: Result<()>,
    violations: Vec<Violation>,
}

impl Attempt {
    fn run(case: Case, other_binary: Option<&Path>) -> Result<Self> {
        let old_binary = if case.state.has_old_node { Some(previous_release()?) } else { None };
        let program = other_binary.unwrap_or(Path::new(PROGRAM)).to_owned();
        let mut world = World::new(program, History::new(), case.fault.sets_clocks)?;
        world.machines.are_small = case.fault.fills_memory;

        let mut set_up_events = 0;
        let outcome = set_up(&mut world, case, old_binary.as_deref()).and_then(|()| {
            set_up_events = world.history.events().len();
            run(&mut world, case)
        });

        let violations = checker::first_of_each_kind(checker::check(&world.history.entries()));
        Ok(Self { world, set_up_events, outcome, violations })
    }
}

fn previous_release() -> Result<PathBuf> {
    released_binary(releases().last().context("there is no release")?.commit)
}

fn set_up(world: &mut World, case: Case, old_binary: Option<&Path>) -> Result<()> {
    setup::create_cluster(world, case.layout, old_binary)?;
    setup::install_application(world, case.fault.prepare)
}

fn run(world: &mut World, case: Case) -> Result<()> {
    (case.state.enter)(world)?;

    world.history.record(Event::FaultBegins);
    world.target = faults::choose_target(world);
    (case.fault.begin)(world)?;
    world.fault_end = Some(case.fault.end);

    // If the fault has taken out the operator's own machine, this repairs it.
    world.terminal()?;
    world.wait_for_membership(world.operator);
    world.expect_web_tasks(world.tasks_during_fault);
    world.tasks.allow_starts();

    world.write_row()?;
    (case.command.run)(world)?;
    if let Some(deployment) = world.deployment.take() {
        deployment.wait()?;
    }
    if !case.fault.ends_at_once {
        probes::run_during_fault(world)?;
    }

    world.end_fault()?;
    (case.state.leave)(world)?;
    probes::run(world)
}
