//! The entry points of the daemon and of its helper processes. A client-only build has none of them.

use std::process::ExitCode;

use shoal_node::{EarlierRelease, UpArgs};

use crate::commands;
use crate::demo::whoami;

/// The first argument that a node passes when it starts a container's shim.
const SHIM: &str = "shim";

/// The exit status after which systemd does not start the daemon again. A node that kept asking its members would
/// take the next restart of a member for a stop of all nodes, and would then run without them.
const NEEDS_OPERATOR: u8 = 78;

/// Runs this process as a helper, if its arguments select one.
pub fn run_helper() -> Option<ExitCode> {
    if std::env::args_os().nth(1).is_some_and(|word| word == SHIM) {
        return Some(shoal_containers::shim_main(std::env::args_os().skip(2)));
    }
    if std::env::args_os().nth(1).is_some_and(|word| word == shoal_node::FINISHER) {
        return Some(shoal_node::finisher_main());
    }
    if std::env::args_os().nth(1).is_some_and(|word| word == shoal_node::https_proxy::ARGUMENT) {
        // Without CAP_IPC_LOCK, only the memory reserve protects the proxy.
        let _ = shoal_node::lock_program_in_memory();
        return Some(shoal_node::https_proxy::main());
    }
    if let Some(arguments) = whoami::arguments(std::env::args_os()) {
        return Some(whoami::run(&arguments));
    }
    None
}

pub fn run(args: UpArgs) -> anyhow::Result<ExitCode> {
    shoal_node::prepare(&args)?;
    let used_waiting_node = commands::enter::run(&args)?;
    if used_waiting_node {
        return Ok(ExitCode::SUCCESS);
    }

    match shoal_node::run(args) {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(error) if error.is::<EarlierRelease>() => {
            let _usual_status = commands::report(&error);
            Ok(ExitCode::from(NEEDS_OPERATOR))
        }
        Err(error) => Err(error),
    }
}
