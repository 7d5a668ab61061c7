//! The `shoal-simulations` command runs seeds and scripts, and shrinks failures.

mod cli;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use shoal_simulations::{dissemination, membership};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Simulate whole clusters under faults, deterministically.
///
/// Exit status: 0 if all runs passed, 1 if an invariant was violated, 2 for an invalid command or file, 3 if a run did
/// not converge in time, 4 if the core panicked, 5 if one seed produced two different traces.
#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run many seeds, one seed twice, or a script
    Run(cli::run::RunArgs),
    /// Run a recorded script again
    Replay(cli::replay::ReplayArgs),
    /// Shrink a failing seed or script and save the result
    Shrink(cli::replay::ShrinkArgs),
    /// Run the scenarios in a folder
    Plans(cli::replay::FolderArgs),
    /// Run the seeds and scripts that have found bugs in the past
    Regressions(cli::replay::RegressionArgs),
    /// Enable each deliberate bug in the core in turn and check that it is caught
    #[cfg(feature = "mutations")]
    Mutations(cli::mutations::MutationArgs),
    /// Check that saved runs together have reached every assertion of the checkers
    Assertions(cli::assertions::AssertionArgs),
    /// Kill each role at each event of a rollout, for every rollout outcome
    Steps(cli::steps::StepsArgs),
    /// Try every short sequence of commands and failures, or repeat one sequence
    Sequences(cli::sequences::SequenceArgs),
    /// Run ordinary incidents, and judge them only by what a user can observe
    Incidents(cli::incidents::IncidentArgs),
    /// Simulate only membership, and measure detection times, false deaths and traffic
    Membership(membership::command::Args),
    /// Simulate how changes spread among many nodes, and measure the traffic
    Dissemination(dissemination::Args),
}

fn main() -> ExitCode {
    let code = match Cli::parse().command {
        Command::Run(args) => cli::run::run(&args),
        Command::Replay(args) => cli::replay::replay(&args),
        Command::Shrink(args) => cli::replay::shrink(&args),
        Command::Plans(args) => cli::replay::plans(&args),
        Command::Regressions(args) => cli::replay::regressions(&args),
        #[cfg(feature = "mutations")]
        Command::Mutations(args) => cli::mutations::mutations(&args),
        Command::Assertions(args) => cli::assertions::assertions(&args),
        Command::Steps(args) => cli::steps::steps(&args),
        Command::Sequences(args) => cli::sequences::sequences(&args),
        Command::Incidents(args) => cli::incidents::incidents(&args),
        Command::Membership(args) => return membership::command::command(&args),
        Command::Dissemination(args) => return dissemination::command(&args),
    };

    code.unwrap_or_else(|error| {
        eprintln!("shoal-simulations: {error:#}");
        ExitCode::from(2)
    })
}
