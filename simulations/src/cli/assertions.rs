//! The `assertions` command checks that some runs together have reached every assertion of the checkers.

#![expect(clippy::print_stdout, reason = "the command's output")]

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use serde::Deserialize;
use shoal_simulations::checkers::assertions::Assertion;

#[derive(Debug, clap::Args)]
pub(crate) struct AssertionArgs {
    /// Files that other commands have written with --json
    #[arg(required = true)]
    files: Vec<PathBuf>,
}

/// The part of a JSON report that this command reads.
#[derive(Deserialize)]
struct Saved {
    runs: Vec<SavedRun>,
}

#[derive(Deserialize)]
struct SavedRun {
    assertions: Vec<Assertion>,
}

/// Prints how many runs have reached each assertion, and fails if that number is zero.
pub(crate) fn assertions(args: &AssertionArgs) -> anyhow::Result<ExitCode> {
    let mut runs = Vec::new();
    for path in &args.files {
        let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        let saved: Saved =
            serde_json::from_str(&text).with_context(|| format!("{} was not written by --json", path.display()))?;
        runs.extend(saved.runs);
    }

    println!("runs, out of {}, that reached each assertion:", runs.len());
    let mut unreached = Vec::new();
    for assertion in Assertion::all() {
        let count = runs.iter().filter(|run| run.assertions.contains(&assertion)).count();
        println!("  {count:>6}  {assertion:?}");
        if count == 0 {
            unreached.push(assertion);
        }
    }

    if unreached.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    println!("NOT REACHED: {unreached:?}. Add a run that reaches each assertion, or delete the assertion.");
    Ok(ExitCode::FAILURE)
}
