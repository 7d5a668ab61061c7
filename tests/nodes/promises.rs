//! Checks shoal's promises where features meet each other and meet failures.
//!
//! Each case puts a new cluster into a state, starts a fault, gives a command, and repairs everything. Probes then
//! restart, roll back and restore, and a checker judges the recorded history. The test sees only what users see, and
//! uses no code of shoal. See `docs/internals/testing.md#promises`.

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
mod setup;
mod states;
mod storage;
mod tasks;
mod timeline;
mod world;

use std::collections::BTreeSet;
use std::env;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::support::PROGRAM;
use crate::support::harness::{self, Trial};
use crate::support::suites::Suite;
use crate::upgrade::{released_binary, releases};
use grid::Case;
use history::{Event, History};
use world::World;

/// Selects the cases. See [`grid::select`].
const SELECTION: &str = "SHOAL_PROMISES";
/// Another binary to test. The list of known failures does not apply to it.
const BINARY: &str = "SHOAL";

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
    let name = case.name();
    let other_binary = env::var_os(BINARY).map(PathBuf::from);
    let listed = if other_binary.is_some() { None } else { known::failures()?.remove(&name) };
    let old_binary = if case.state.has_old_node { Some(previous_release()?) } else { None };

    let history = History::new();
    let program = other_binary.clone().unwrap_or_else(|| PROGRAM.into());
    let mut world = World::new(program, history.clone(), case.fault.sets_clocks)?;
    let mut set_up_events = 0;
    let outcome = set_up(&mut world, case, old_binary.as_deref()).and_then(|()| {
        set_up_events = history.events().len();
        run(&mut world, case)
    });

    let violations = checker::first_of_each_kind(checker::check(&history.events()));
    let broken: BTreeSet<_> = violations.iter().map(|violation| violation.rule).collect();

    let Err(error) = outcome.and_then(|()| known::compare(listed.as_ref(), &broken)) else {
        for violation in violations {
            println!("     known failure of {violation}");
        }
        return Ok(());
    };

    let logs = Path::new(env!("CARGO_TARGET_TMPDIR")).join("promises").join(&name);
    world.machines.save_logs(&logs)?;
    let binary = other_binary.map(|path| format!("{BINARY}={} ", path.display())).unwrap_or_default();
    Err(error.context(format!(
        "\n{}\n\nThe logs are in {}. To repeat this case, run:\n    {binary}{SELECTION}={name} scripts/test --test \
         promises\n{name}",
        timeline::format(&history.entries(), set_up_events, &violations),
        logs.display()
    )))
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

    world.end_fault()?;
    (case.state.leave)(world)?;
    probes::run(world)
}
