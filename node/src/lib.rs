//! The program `shoal`: decides what this process is, before any thread, runtime or logger exists.

#![allow(unreachable_pub, reason = "in a program, `pub` marks what a module offers to the others")]

mod api;
mod blobs;
mod cli;
mod client;
mod commands;
mod compose;
mod copies;
mod demo;
mod doctor;
mod driver;
mod error_chain;
mod executor;
mod extra_hosts;
mod fronts;
mod host;
mod identity;
mod images;
mod lease;
mod lock;
mod logins;
mod pace;
mod policy;
mod ports;
mod random;
mod reconcile;
mod spawn;
mod store;
mod tasks;
mod telemetry;
mod text;
mod timestamp;
mod transport;
mod troubles;
mod unfinished;
mod units;
mod up;
mod usage;
mod volumes;
mod whoami;

use std::process::ExitCode;

use cli::{Cli, Command};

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
    let Cli { socket, command } = Cli::read();
    let done = match command {
        Command::Up(args) => run_node(*args),
        Command::Demo(args) => demo::run(&args),
        Command::Simulate(args) => cli::simulate::run(&args),
        Command::Stack(command) => cli::stack::run(command, &socket),
        Command::Completion { shell } => cli::manual::completion(shell),
        Command::Manual { directory } => cli::manual::pages(&directory),
        Command::Client(command) => cli::run(command, &socket),
    };
    done.unwrap_or_else(|error| cli::report(&error))
}

fn run_node(args: up::UpArgs) -> anyhow::Result<ExitCode> {
    up::hide_token(&args)?;
    host::keep_out_of_core_files()?;
    // Within the hard limit this is never refused.
    let _ = host::allow_open_files();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let done = runtime.block_on(async {
        match cli::enter::run(&args).await? {
            Some(status) => Ok(status),
            None => up::run(args).await.map(|()| ExitCode::SUCCESS),
        }
    });
    // Nothing that still waits for a peer or a file may hold up the exit.
    runtime.shutdown_background();
    done
}

#[cfg(test)]
mod harm;
