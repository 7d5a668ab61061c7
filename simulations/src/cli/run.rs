//! The `run` command runs many seeds, one seed twice, or a script.

#![expect(clippy::print_stdout, reason = "the command's output")]

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use shoal_simulations::options::{Fault, Features, Options, Sabotage};
use shoal_simulations::report::Report;
use shoal_simulations::script::Script;
use shoal_simulations::workers;

use super::{NOT_DETERMINISTIC, Outputs, conclude, run_scripts};

#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Run only this seed, twice, and compare the trace hashes
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Run this many seeds
    #[arg(long, default_value_t = 50)]
    seeds: u64,
    /// Start with this seed
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Simulate this many nodes; with a comma-separated list, run every seed at each size
    #[arg(long, default_value = "12", value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..=2000))]
    nodes: Vec<u16>,
    /// Run this script instead of seeds
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seed", "seeds"])]
    plan: Option<PathBuf>,
    /// Enable exactly these faults instead of a random subset; `none` disables all faults
    #[arg(long, value_delimiter = ',', value_parser = fault_or_none)]
    faults: Option<Vec<Option<Fault>>>,
    /// Disable these faults
    #[arg(long, value_enum, value_delimiter = ',')]
    without: Vec<Fault>,
    /// Run the current core on all nodes, so that no seed needs a build with `--features previous`
    #[arg(long)]
    current_only: bool,
    /// Which of shares, schedules, slot volumes and outages the runs have
    #[arg(long, value_enum, default_value = "drawn")]
    features: Features,
    /// Make most services write to a shared directory, so that they must stop before they move
    #[arg(long)]
    shares: bool,
    /// Make most services jobs that are scheduled for every minute
    #[arg(long)]
    schedules: bool,
    /// Give most services a volume for each slot, so that each slot must stay on its node
    #[arg(long)]
    slot_volumes: bool,
    /// Run every n-th seed twice and compare the trace hashes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    twice_every: Option<u64>,
    /// Write the first seed's script, with all its steps, to this file
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    /// Break the cluster on purpose, to show that the run fails
    #[arg(long, value_enum)]
    sabotage: Option<Sabotage>,
    #[command(flatten)]
    outputs: Outputs,
}

fn fault_or_none(text: &str) -> Result<Option<Fault>, String> {
    if text == "none" { Ok(None) } else { <Fault as clap::ValueEnum>::from_str(text, true).map(Some) }
}

pub(crate) fn run(args: &RunArgs) -> anyhow::Result<ExitCode> {
    let began = Instant::now();
    let scripts = scripts(args)?;
    if let (Some(path), Some(script)) = (&args.record, scripts.first()) {
        script.write(path)?;
    }

    let reports = run_scripts(&scripts)?;
    let code = conclude(&reports, began, &args.outputs)?;

    let twice: Vec<usize> = match (args.seed, args.twice_every) {
        (Some(_), _) => (0..scripts.len()).collect(),
        (None, Some(every)) => (0..scripts.len()).step_by(usize::try_from(every)?).collect(),
        (None, None) => Vec::new(),
    };
    if !repeats(&scripts, &reports, &twice) {
        return Ok(ExitCode::from(NOT_DETERMINISTIC));
    }
    Ok(code)
}

fn scripts(args: &RunArgs) -> anyhow::Result<Vec<Script>> {
    if let Some(path) = &args.plan {
        return Ok(vec![Script::read(path)?]);
    }

    let seeds = match args.seed {
        Some(seed) => seed..seed.saturating_add(1),
        None => args.first..args.first.saturating_add(args.seeds),
    };
    let drawn = args.nodes.iter().flat_map(|nodes| seeds.clone().map(move |seed| (seed, usize::from(*nodes))));
    Ok(drawn
        .map(|(seed, nodes)| {
            let mut options = Options::draw(seed, nodes);
            if let Some(faults) = &args.faults {
                options.faults = faults.iter().copied().flatten().collect();
            }
            options.faults.retain(|fault| !args.without.contains(fault));
            options.current_only |= args.current_only;
            options = options.with_features(args.features);
            options.shares |= args.shares;
            if args.schedules {
                options.add_schedules();
            }
            options.slot_volumes |= args.slot_volumes;
            options.sabotage = args.sabotage;
            Script::drawn(options)
        })
        .collect())
}

/// Runs the scripts at the given indexes again. Returns `true` if all trace hashes are unchanged.
fn repeats(scripts: &[Script], reports: &[Report], places: &[usize]) -> bool {
    if places.is_empty() {
        return true;
    }

    let again: Vec<Script> = places.iter().map(|place| scripts[*place].clone()).collect();
    let again = workers::run_all(&again, false, |_| {}, |_| {});

    let mut same = true;
    for (place, report) in places.iter().zip(&again) {
        let first = &reports[*place];
        if first.hash != report.hash {
            println!(
                "NOT DETERMINISTIC: seed {} with {} nodes produced the traces {} and {}",
                report.options.seed, report.options.nodes, first.hash, report.hash
            );
            same = false;
        }
    }

    println!("{} runs were repeated{}", again.len(), if same { " and produced the same traces" } else { "" });
    same
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::{Cli, Command};

    /// Returns the scripts that a command line runs.
    fn read(line: &str) -> Vec<Script> {
        match Cli::try_parse_from(line.split_whitespace()).expect("the command line is valid").command {
            Command::Run(args) => scripts(&args).expect("the scripts are valid"),
            Command::Replay(args) => vec![Script::read(&args.file).expect("the script is valid")],
            _ => panic!("{line} does not start a run"),
        }
    }

    #[test]
    fn printed_command_reproduces_the_run() {
        for line in [
            "run --seeds 3 --nodes 4".to_owned(),
            "run --seeds 2 --nodes 4 --faults loss,crash".to_owned(),
            "run --seed 9 --nodes 4 --faults none --sabotage keep-tasks".to_owned(),
            "run --seeds 3 --nodes 5 --without jump,loss,crash".to_owned(),
            "run --seeds 2 --nodes 4 --shares --current-only".to_owned(),
            "run --plan plans/clock-jump.toml".to_owned(),
        ] {
            for script in read(&format!("shoal-simulations {line}")) {
                let repeat = Report::crashed(&script, String::new()).repeat();
                let (_, arguments) = repeat.split_once(" -- ").expect("cargo's arguments come first");
                let again = read(&format!("shoal-simulations {arguments}"));
                assert_eq!(again.len(), 1, "{repeat}");
                assert_eq!(toml::to_string(&again[0]).ok(), toml::to_string(&script).ok(), "{repeat}");
            }
        }
    }
}
