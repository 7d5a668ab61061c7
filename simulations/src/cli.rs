//! The subcommands of `shoal-simulations` and the output that they share.

#![expect(clippy::print_stdout, reason = "the command's output")]

pub(crate) mod assertions;
pub(crate) mod incidents;
#[cfg(feature = "mutations")]
pub(crate) mod mutations;
pub(crate) mod replay;
pub(crate) mod run;
pub(crate) mod sequences;
pub(crate) mod steps;

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, bail, ensure};
use shoal_simulations::page;
use shoal_simulations::report::{Outcome, Report};
use shoal_simulations::script::Script;
use shoal_simulations::summary::Summary;
use shoal_simulations::workers;

/// The exit status when one seed produced two different traces.
const NOT_DETERMINISTIC: u8 = 5;

/// The files to write reports to.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Outputs {
    /// Write all runs and the summary to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<std::path::PathBuf>,
    /// Write an HTML page with plots to this file
    #[arg(long, value_name = "FILE")]
    html: Option<std::path::PathBuf>,
}

/// Fails if a script needs the previous release's core, and this build lacks it. On the current core, the script would
/// test something else.
fn check_runnable(scripts: &[Script]) -> anyhow::Result<()> {
    if !cfg!(feature = "previous")
        && let Some(script) = scripts.iter().find(|script| script.needs_previous_release())
    {
        bail!("{} runs the previous release: build the simulator with `--features previous`", script.name());
    }
    Ok(())
}

/// Runs the scripts. Prints each script's options before its run and its report afterwards.
fn run_scripts(scripts: &[Script]) -> anyhow::Result<Vec<Report>> {
    ensure!(!scripts.is_empty(), "there is nothing to run");
    check_runnable(scripts)?;

    Ok(workers::run_all(scripts, false, |script| println!("run {}", script.options), |report| println!("{report}")))
}

/// Prints the summary, writes the report files, and prints the failures.
fn conclude(reports: &[Report], began: Instant, outputs: &Outputs) -> anyhow::Result<ExitCode> {
    let summary = Summary::new(reports, began.elapsed());
    println!("\n{}", summary.text().trim_end());

    let write = |path: &Path, text: String| {
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
    };
    if let Some(path) = &outputs.json {
        write(path, serde_json::to_string_pretty(&summary.json())?)?;
    }
    if let Some(path) = &outputs.html {
        write(path, page::page(reports, &summary))?;
    }

    let failures: Vec<&Report> = reports.iter().filter(|report| report.outcome != Outcome::Passed).collect();
    for failure in &failures {
        println!("to reproduce a failure ({}), run: {}", failure.outcome.kind(), failure.repeat());
    }
    Ok(failures.first().map_or(ExitCode::SUCCESS, |first| ExitCode::from(first.outcome.exit_code())))
}
