//! `shoal demo` runs a three-node cluster on this machine, shows what it can do, and removes it again.
//!
//! Each host is a network namespace that runs a real node from this executable. Only the network between the hosts is
//! virtual. The demo cleans up after a failure, Ctrl-C or SIGTERM. If the demo itself is killed, the next demo removes
//! its leftovers first.

mod dns;
pub mod image_builder;
mod interactive;
mod lab;
mod leftovers;
mod namespace;
mod network;
mod observe;
pub mod preflight;
mod printer;
mod process;
mod steps;
pub mod whoami;

use std::io;
use std::process::ExitCode;

use anyhow::Context;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::commands::DemoArgs;
use lab::Lab;
use leftovers::Leftovers;
use printer::Printer;

/// The conventional exit status after SIGINT: 128 plus the signal number.
const INTERRUPTED: u8 = 130;

/// The outcome of the demo's steps.
enum Outcome {
    Done(anyhow::Result<()>),
    Interrupted,
}

/// Runs the demo, or removes an earlier demo with `--clean`.
///
/// # Errors
/// Fails if a step fails. The demo cleans up before it returns the error.
pub fn run(args: &DemoArgs) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let done = runtime.block_on(demonstrate(args));
    runtime.shutdown_background();
    done
}

async fn demonstrate(args: &DemoArgs) -> anyhow::Result<ExitCode> {
    let printer = Printer::new();
    if args.clean {
        let removed = Leftovers::claim()?.clear()?;
        printer.print(if removed {
            "Removed the demo's nodes, containers, namespaces and files."
        } else {
            "There is no demo to remove."
        });
        return Ok(ExitCode::SUCCESS);
    }

    printer.step("checking requirements: root, TUN, overlayfs, cgroups, network namespaces");
    if !nix::unistd::geteuid().is_root() {
        return Ok(report_missing(&printer, &preflight::missing(&std::env::temp_dir())));
    }

    let mut stop = Stop::listen().context("cannot listen for signals")?;
    let mut leftovers = Leftovers::claim()?;
    anyhow::ensure!(!leftovers.is_kept(), "an earlier demo is still running: remove it with `shoal demo --clean`");
    if leftovers.clear()? {
        printer.detail("(removed the leftovers of an earlier demo)");
    }

    let directory = leftovers.create_directory()?;
    let missing = preflight::missing(&directory);
    if !missing.is_empty() {
        leftovers.clear()?;
        return Ok(report_missing(&printer, &missing));
    }

    let mut lab = Lab::new(directory);
    let work = async {
        if args.dashboard { interactive::run(&mut lab, &printer).await } else { steps::run(&mut lab, &printer).await }
    };
    let end = tokio::select! {
        done = work => Outcome::Done(done),
        () = stop.received() => Outcome::Interrupted,
    };
    finish(args, &printer, end, &mut lab, leftovers)
}

/// Prints the outcome and cleans up, unless the demo succeeded and `--keep` is set.
fn finish(
    args: &DemoArgs,
    printer: &Printer,
    end: Outcome,
    lab: &mut Lab,
    mut leftovers: Leftovers,
) -> anyhow::Result<ExitCode> {
    if args.keep && matches!(end, Outcome::Done(Ok(()))) {
        leftovers.keep()?;
        lab.explain(printer);
        return Ok(ExitCode::SUCCESS);
    }

    match &end {
        Outcome::Done(Ok(())) => printer.step("cleaning up: nodes, containers, namespaces, files"),
        Outcome::Done(Err(error)) => {
            printer.step(format!("FAILED: {error:#}"));
            lab.show_logs(printer);
            printer.step("cleaning up");
        }
        Outcome::Interrupted => printer.step("interrupted: cleaning up"),
    }
    leftovers.clear().context("cannot clean up after the demo")?;
    lab.reap();

    match end {
        Outcome::Done(Ok(())) => {
            printer.step("nothing is left behind");
            Ok(ExitCode::SUCCESS)
        }
        Outcome::Done(Err(error)) => Err(error.context("the demo failed and was cleaned up")),
        Outcome::Interrupted => Ok(ExitCode::from(INTERRUPTED)),
    }
}

fn report_missing(printer: &Printer, missing: &[String]) -> ExitCode {
    printer.print("The demo cannot run on this machine. These requirements are missing:");
    for requirement in missing {
        printer.print(&format!("  - {requirement}"));
    }
    printer.print("Nothing was started.");
    ExitCode::FAILURE
}

/// Listens for SIGINT and SIGTERM. The handlers stay installed, so a second signal does not interrupt the cleanup.
struct Stop {
    interrupt: Signal,
    terminate: Signal,
}

impl Stop {
    fn listen() -> io::Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    /// Waits for either signal.
    async fn received(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
