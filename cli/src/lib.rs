//! The `shoal` program.
//!
//! One executable serves as the node daemon, the container shim, the demo's web server and the command-line client.
//! [`main`] selects the role from the arguments before it creates any thread, runtime or logger.

#![allow(unreachable_pub, reason = "in this program, `pub` marks the items that a module offers to other modules")]

mod commands;
#[cfg(feature = "node")]
mod daemon;
#[cfg(feature = "node")]
mod demo;
mod logins;
mod remote;

use std::process::ExitCode;

use clap::{FromArgMatches, Parser};

use commands::{Cli, Command};
#[cfg(feature = "node")]
pub use demo::image_builder;

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    #[cfg(feature = "node")]
    if let Some(status) = daemon::run_helper() {
        return status;
    }

    // The definition of all commands is large, so the daemon must not keep it.
    let matches = commands::help::grouped().try_get_matches_from(std::env::args_os());
    let cli = match matches.and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches)) {
        Ok(cli) => cli,
        Err(error) => commands::pointers::explain(error, std::env::args_os()).exit(),
    };

    execute(cli).unwrap_or_else(|error| commands::report(&error))
}

/// Runs a command line that is already split into words. Tests use this to run commands in-process.
///
/// # Errors
/// Fails if the command line is invalid or the command fails.
pub fn run(words: Vec<String>) -> anyhow::Result<ExitCode> {
    execute(Cli::try_parse_from(words)?)
}

fn execute(cli: Cli) -> anyhow::Result<ExitCode> {
    let Cli { target, command } = cli;
    match command {
        #[cfg(feature = "node")]
        Command::Up(args) => daemon::run(shoal_node::UpArgs { socket: target.local_socket()?, ..*args }),
        #[cfg(feature = "node")]
        Command::Demo(args) => target.local_socket().and_then(|_| demo::run(&args)),
        #[cfg(feature = "node")]
        Command::Simulate(args) => commands::simulate::run(&args),
        Command::Stack(command) => commands::stack::run(command, &target),
        Command::Context(command) => commands::context::run(command, &target),
        Command::System(command) => commands::system::run(command, &target),
        Command::Compose(args) => commands::compose::run(&args, &target),
        Command::Logout(args) => commands::login::log_out(&args),
        Command::Completion { shell } => commands::manual::completion(shell),
        Command::Manual { directory } => commands::manual::pages(&directory),
        Command::Client(command) => commands::run(command, &target),
    }
}
