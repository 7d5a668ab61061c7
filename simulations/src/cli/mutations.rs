//! The `mutations` command enables each deliberate bug in the core in turn, and runs seeds until a checker catches it.

#![expect(clippy::print_stdout, reason = "the command's output")]

use std::collections::BTreeMap;
use std::panic;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, ensure};
use shoal_cluster::mutation::{self, Mutation};
use shoal_simulations::incidents;
use shoal_simulations::options::Options;
use shoal_simulations::report::Report;
use shoal_simulations::script::Script;
use shoal_simulations::sequences::{Failure, Pattern, Rule, Search};
use shoal_simulations::workers;

use super::check_runnable;
use super::sequences::{KNOWN_FAILURES, read_known, short_searches};

/// The mutations that the explorer must catch, each with the rule that must notice it.
const BROKEN_RULES: [(Mutation, Rule); 17] = [
    (Mutation::WritersOverlap, Rule::OneWriter),
    (Mutation::RemovedWritersIgnored, Rule::OneWriter),
    (Mutation::FenceIgnored, Rule::OneWriter),
    (Mutation::MinorityTakesAll, Rule::OneWriter),
    (Mutation::BreakBeforeMake, Rule::NoNeedlessStop),
    (Mutation::HandedOverAtOnce, Rule::NoNeedlessStop),
    (Mutation::StartFirstIgnored, Rule::NoNeedlessStop),
    (Mutation::ParallelismIgnored, Rule::NoNeedlessStop),
    (Mutation::MonitorIgnored, Rule::ExactRollback),
    (Mutation::FailuresForgotten, Rule::EverythingRuns),
    (Mutation::LostSlot, Rule::EverythingRuns),
    (Mutation::DrainIgnored, Rule::EverythingRuns),
    (Mutation::DoublePlacement, Rule::EverythingRuns),
    (Mutation::LoneNodeRefuses, Rule::CautionHasReason),
    (Mutation::ForecastOfNothing, Rule::TrueForecast),
    (Mutation::AnonymousDataMoved, Rule::KeepsData),
    (Mutation::HomesIgnored, Rule::KeepsData),
];

#[derive(Debug, clap::Args)]
pub(crate) struct MutationArgs {
    /// Number of seeds within which each mutation must be caught
    #[arg(long, default_value_t = 400)]
    seeds: u64,
    /// Simulate this many nodes
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(2..=100))]
    nodes: u16,
    /// File with the seed that last caught each mutation; that seed is tried first, and the file is updated
    #[arg(long, value_name = "FILE", default_value = "simulations/regressions/mutations.txt")]
    known: PathBuf,
    /// Try the recorded runs in this folder after the seeds
    #[arg(long, value_name = "FOLDER", default_value = "simulations/regressions")]
    recorded: PathBuf,
    /// Try only mutations whose name contains this
    #[arg(long)]
    only: Option<String>,
}

/// Runs each mutation until it is caught.
pub(crate) fn mutations(args: &MutationArgs) -> anyhow::Result<ExitCode> {
    let began = Instant::now();
    // A panic in the core also catches a mutation, and needs no backtrace.
    panic::set_hook(Box::new(|_| {}));

    let options = (1..=args.seeds).map(|seed| Options::draw(seed, usize::from(args.nodes)));
    let mut scripts: Vec<Script> = options.map(Script::drawn).collect();
    scripts.extend(Script::folder(&args.recorded)?);
    check_runnable(&scripts)?;

    let mut known = read(&args.known);
    let known_failures = read_known(KNOWN_FAILURES.as_ref())?;
    let mut tried = 0;
    let mut missed = Vec::new();
    for &mutation in Mutation::OF_CHECKERS.iter().chain(Mutation::OF_SEQUENCES).chain(Mutation::OF_INCIDENTS) {
        let name = format!("{mutation:?}");
        if args.only.as_ref().is_some_and(|only| !name.to_lowercase().contains(&only.to_lowercase())) {
            continue;
        }
        tried += 1;

        let rule = BROKEN_RULES.iter().find(|(listed, _)| *listed == mutation).map(|(_, rule)| *rule);
        assert!(rule.is_some() || !Mutation::OF_SEQUENCES.contains(&mutation), "{name} needs a rule in BROKEN_RULES");
        if rule.is_some_and(|rule| !catch_in_sequence(mutation, &name, rule, &known_failures))
            || (Mutation::OF_INCIDENTS.contains(&mutation) && !catch_in_incident(mutation, &name))
        {
            missed.push(name);
            continue;
        }
        if !Mutation::OF_CHECKERS.contains(&mutation) {
            continue;
        }

        // A recorded run can have the same seed as a generated run.
        let mut before = scripts.iter().filter(|script| known.get(&name) == Some(&script.options.seed));
        let again = before.find_map(|script| catch(mutation, std::slice::from_ref(script)));
        match again.or_else(|| catch(mutation, &scripts)) {
            Some(report) => {
                println!("{name:<26} caught by seed {:>3}: {}", report.options.seed, report.outcome.kind());
                known.insert(name, report.options.seed);
            }
            None => {
                println!("{name:<26} NOT CAUGHT by {} seeds", scripts.len());
                missed.push(name);
            }
        }
    }

    ensure!(tried > 0, "no mutation has such a name; see cluster/src/mutation.rs");
    write(&args.known, &known)?;
    println!("{} of {tried} mutations caught in {:.1} s", tried - missed.len(), began.elapsed().as_secs_f64());
    Ok(if missed.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Returns `true` if the mutation breaks this rule in one of CI's searches. Without a mutation, these searches have
/// only the known failures.
fn catch_in_sequence(mutation: Mutation, name: &str, rule: Rule, known: &[Pattern]) -> bool {
    let is_new = |failure: &Failure| failure.harm.rule == rule && !known.iter().any(|known| known.matches(failure));
    let deepest = short_searches().map(|search| search.depth).max().unwrap_or_default();
    let mut searches = (1..=deepest).flat_map(|depth| {
        let deep_enough = short_searches().filter(move |search| search.depth >= depth);
        deep_enough.map(move |search| Search { depth, hurried_depth: search.hurried_depth.min(depth), ..search })
    });

    mutation::set(Some(mutation));
    let found = searches.find_map(|search| search.run().failures.into_iter().find(is_new));
    mutation::set(None);

    match &found {
        Some(failure) => println!("{name:<26} breaks {} in `{}`", rule.name(), failure.sequence),
        None => println!("{name:<26} NOT CAUGHT by the rule {}", rule.name()),
    }
    found.is_some()
}

/// Returns `true` if the mutation does harm in an incident. The `incidents` command runs the same seeds without it.
fn catch_in_incident(mutation: Mutation, name: &str) -> bool {
    mutation::set(Some(mutation));
    let found = incidents::first_harm(1..=20);
    mutation::set(None);

    match &found {
        Some((incident, harm)) => println!("{name:<26} caught when {incident}: {harm}"),
        None => println!("{name:<26} NOT CAUGHT by any incident"),
    }
    found.is_some()
}

/// Parses the name of a mutation.
pub(crate) fn named(name: &str) -> Result<Mutation, String> {
    let all = Mutation::OF_CHECKERS.iter().copied();
    all.clone().find(|mutation| format!("{mutation:?}") == name).ok_or_else(|| {
        let names: Vec<String> = all.map(|mutation| format!("{mutation:?}")).collect();
        format!("unknown mutation; the valid names are {}", names.join(", "))
    })
}

/// Returns the report of the first script that fails with the mutation and passes without it.
pub(crate) fn catch(mutation: Mutation, scripts: &[Script]) -> Option<Report> {
    let fails_anyway = |report: &Report| {
        println!(
            "{:<26} seed {:>3} also fails without the mutation: {}",
            format!("{mutation:?}"),
            report.options.seed,
            report.outcome.kind()
        );
    };
    workers::catch(scripts, |on| mutation::set(on.then_some(mutation)), fails_anyway)
}

/// Reads the seed that last caught each mutation. A missing or malformed file only makes the search slower.
fn read(path: &Path) -> BTreeMap<String, u64> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.lines()
        .filter_map(|line| line.split_once(' '))
        .filter_map(|(name, seed)| Some((name.to_owned(), seed.parse().ok()?)))
        .collect()
}

fn write(path: &Path, known: &BTreeMap<String, u64>) -> anyhow::Result<()> {
    let text: String = known.iter().map(|(name, seed)| format!("{name} {seed}\n")).collect();
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
