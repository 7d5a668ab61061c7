//! The `shoal` program.
//!
//! One executable serves as the node daemon, the container shim, the demo's web server and the command-line client.
//! [`main`] selects the role from the arguments before it creates any thread, runtime or logger.

#![allow(unreachable_pub, reason = "in this program, `pub` marks the items that a module offers to other modules")]

pub mod client;
mod commands;
mod compose;
mod demo;
mod logins;
mod security;

use std::process::ExitCode;

use clap::Parser;
use shoal_node::UpArgs;

use commands::{Cli, Command};
pub use demo::image_builder;
use demo::whoami;

/// The first argument that a node passes when it starts a container's shim.
const SHIM: &str = "shim";

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|word| word == SHIM) {
        return shoal_containers::shim_main(std::env::args_os().skip(2));
    }
    if std::env::args_os().nth(1).is_some_and(|word| word == shoal_node::FINISHER) {
        return shoal_node::finisher_main();
    }
    if std::env::args_os().nth(1).is_some_and(|word| word == shoal_node::https_proxy::ARGUMENT) {
        return shoal_node::https_proxy::main();
    }
    if let Some(arguments) = whoami::arguments(std::env::args_os()) {
        return whoami::run(&arguments);
    }
    execute(Cli::parse()).unwrap_or_else(|error| commands::report(&error))
}

/// Runs a command line that is already split into words. Tests use this to run commands in-process.
///
/// # Errors
/// Fails if the command line is invalid or the command fails.
pub fn run(words: Vec<String>) -> anyhow::Result<ExitCode> {
    execute(Cli::try_parse_from(words)?)
}

fn execute(cli: Cli) -> anyhow::Result<ExitCode> {
    let Cli { socket, command } = cli;
    match command {
        Command::Up(args) => run_node(UpArgs { socket, ..*args }),
        Command::Demo(args) => demo::run(&args),
        Command::Simulate(args) => commands::simulate::run(&args),
        Command::Stack(command) => commands::stack::run(command, &socket),
        Command::Completion { shell } => commands::manual::completion(shell),
        Command::Manual { directory } => commands::manual::pages(&directory),
        Command::Client(command) => commands::run(command, &socket),
    }
}

fn run_node(args: UpArgs) -> anyhow::Result<ExitCode> {
    shoal_node::prepare(&args)?;
    let used_waiting_node = commands::enter::run(&args)?;
    if !used_waiting_node {
        shoal_node::run(args)?;
    }
    Ok(ExitCode::SUCCESS)
}
