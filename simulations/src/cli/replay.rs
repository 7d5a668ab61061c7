//! The commands that run saved scripts: `replay`, `shrink`, `plans` and `regressions`.

#![expect(clippy::print_stdout, reason = "the command's output")]

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
#[cfg(feature = "mutations")]
use shoal_cluster::mutation::Mutation;
use shoal_simulations::options::{Features, Options};
use shoal_simulations::report::Report;
use shoal_simulations::script::{NODES_MAX, Script};
use shoal_simulations::shrink;
use shoal_simulations::workers;

use super::{Outputs, check_runnable, conclude, run_scripts};

#[derive(Debug, clap::Args)]
pub(crate) struct ReplayArgs {
    /// A script written by `run --record` or `shrink`
    pub(crate) file: PathBuf,
    #[command(flatten)]
    outputs: Outputs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ShrinkArgs {
    /// A failing script; use --seed instead to shrink a generated run
    file: Option<PathBuf>,
    /// The failing seed
    #[arg(long, required_unless_present = "file")]
    seed: Option<u64>,
    /// The number of nodes with which the seed fails
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u16).range(1..=2000))]
    nodes: u16,
    /// The features with which the seed fails
    #[arg(long, value_enum, default_value = "drawn")]
    features: Features,
    /// Set this if the seed fails with `run --current-only`
    #[arg(long)]
    current_only: bool,
    /// Stop searching after this many seconds
    #[arg(long, default_value_t = 120)]
    seconds: u64,
    /// Where to write the smaller script
    #[arg(long, short, value_name = "FILE", default_value = "shrunk.toml")]
    output: PathBuf,
    /// Shrink a run that fails with this mutation and passes without it
    #[cfg(feature = "mutations")]
    #[arg(long, value_parser = super::mutations::named)]
    mutation: Option<Mutation>,
}

impl ShrinkArgs {
    /// Runs a script and returns the report if it fails.
    fn failure(&self, script: &Script) -> Option<Report> {
        #[cfg(feature = "mutations")]
        if let Some(mutation) = self.mutation {
            return super::mutations::catch(mutation, std::slice::from_ref(script));
        }
        workers::failure(script)
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct FolderArgs {
    /// The folder that contains the scripts
    #[arg(default_value = "simulations/plans")]
    folder: PathBuf,
    #[command(flatten)]
    outputs: Outputs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RegressionArgs {
    /// The folder that contains seeds.txt (lines of `SEED NODES DESCRIPTION`) and the scripts
    #[arg(default_value = "simulations/regressions")]
    folder: PathBuf,
    #[command(flatten)]
    outputs: Outputs,
}

/// Runs one script.
pub(crate) fn replay(args: &ReplayArgs) -> anyhow::Result<ExitCode> {
    let began = Instant::now();
    let reports = run_scripts(&[Script::read(&args.file)?])?;
    conclude(&reports, began, &args.outputs)
}

/// Searches for a smaller script that fails in the same way.
pub(crate) fn shrink(args: &ShrinkArgs) -> anyhow::Result<ExitCode> {
    let script = match (&args.file, args.seed) {
        (Some(path), _) => Script::read(path)?,
        (None, Some(seed)) => {
            let mut options = Options::draw(seed, usize::from(args.nodes)).with_features(args.features);
            options.current_only = args.current_only;
            Script::drawn(options)
        }
        (None, None) => bail!("specify a failing script or --seed"),
    };
    check_runnable(std::slice::from_ref(&script))?;

    let Some(shrunk) = shrink::shrink(&script, Duration::from_secs(args.seconds), |script| args.failure(script)) else {
        println!("this run passes, so there is nothing to shrink");
        return Ok(ExitCode::SUCCESS);
    };

    let from = &script;
    let to = &shrunk.script;
    println!(
        "from {} nodes, {} faults, {} steps to {}, {}, {}, in {} runs",
        from.options.nodes,
        from.options.faults.len(),
        from.steps.len(),
        to.options.nodes,
        to.options.faults.len(),
        to.steps.len(),
        shrunk.tried
    );

    to.write(&args.output)?;
    let report = args.failure(to).context("the shrunk script did not fail when it was run again")?;
    println!("{report}");
    println!("to reproduce the failure, run: shoal-simulations replay {}", args.output.display());
    Ok(ExitCode::from(report.outcome.exit_code()))
}

/// Runs the scenarios in a folder and prints the measurements of each.
pub(crate) fn plans(args: &FolderArgs) -> anyhow::Result<ExitCode> {
    let began = Instant::now();
    let scripts = Script::folder(&args.folder)?;
    let reports = run_scripts(&scripts)?;

    println!();
    for (script, report) in scripts.iter().zip(&reports) {
        println!("{}: {}", script.name(), script.about);
        println!(
            "  {} with {} nodes, {:.0} s simulated",
            report.outcome.kind(),
            report.options.nodes,
            report.simulated.as_secs_f64()
        );
        if script.options.pace > 1 {
            println!("  timers, and therefore the times below, are scaled by {}", script.options.pace);
        }

        for (what, time) in report.times() {
            if let Some(time) = time {
                println!("  {what:<34} {:>12.2} s", time.as_secs_f64());
            }
        }
        println!("  {:<34} {:>12.0} B/s", "idle traffic per node", report.idle_bytes);
        if let Some(moved) = report.moved {
            println!("  {:<34} {:>12} for {}", "tasks started to replace lost ones", moved.started, moved.needed);
        }
    }

    conclude(&reports, began, &args.outputs)
}

/// Runs every seed and script that has found a bug in the past.
pub(crate) fn regressions(args: &RegressionArgs) -> anyhow::Result<ExitCode> {
    let began = Instant::now();
    let path = args.folder.join("seeds.txt");
    let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;

    let mut scripts = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with('#') && !line.trim().is_empty()) {
        let mut words = line.split_whitespace();
        let seed = words.next().and_then(|word| word.parse().ok());
        let nodes = words.next().and_then(|word| word.parse().ok()).filter(|nodes| (1..=NODES_MAX).contains(nodes));
        let (Some(seed), Some(nodes)) = (seed, nodes) else {
            bail!("{}: expected `SEED NODES DESCRIPTION`, but found `{line}`", path.display());
        };
        scripts.push(Script::drawn(Options::draw(seed, nodes)));
    }
    scripts.extend(Script::folder(&args.folder)?);

    let reports = run_scripts(&scripts)?;
    conclude(&reports, began, &args.outputs)
}
