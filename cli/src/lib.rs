//! The program `shoal`: decides what this process is, before any thread, runtime or logger exists.
//!
//! Input: its arguments. Output: a node, a container's shim, or what a command prints, and the exit status.

#![allow(unreachable_pub, reason = "in a program, `pub` marks what a module offers to the others")]

pub mod client;
mod commands;
mod compose;
mod demo;
mod logins;

use std::process::ExitCode;

use clap::Parser;
use shoal_node::UpArgs;

use commands::{Cli, Command};
pub use demo::image_builder;
use demo::whoami;

/// The first argument with which a node starts a container's shim.
const SHIM: &str = "shim";

/// Does what the arguments say.
pub fn main() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|word| word == SHIM) {
        return shoal_containers::shim_main(std::env::args_os().skip(2));
    }
    if let Some(arguments) = whoami::arguments(std::env::args_os()) {
        return whoami::run(&arguments);
    }
    carry_out(Cli::parse()).unwrap_or_else(|error| commands::report(&error))
}

/// Does what a command line says, given as its words.
///
/// # Errors
/// What is wrong with the words, or why the command failed.
pub fn run(words: Vec<String>) -> anyhow::Result<ExitCode> {
    carry_out(Cli::try_parse_from(words)?)
}

fn carry_out(Cli { socket, command }: Cli) -> anyhow::Result<ExitCode> {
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
    match commands::enter::run(&args)? {
        true => Ok(ExitCode::SUCCESS),
        false => shoal_node::run(args).map(|()| ExitCode::SUCCESS),
    }
}
