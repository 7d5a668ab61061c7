//! The `sequences` command runs the explorer, and compares its failures with the list of known failures.

#![expect(clippy::print_stdout, reason = "the command's output")]

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Context;
use shoal_simulations::sequences::{self, Failure, Family, Layout, Pattern, STEPS_MAX, Search, Sequence};

pub(crate) const KNOWN_FAILURES: &str = "simulations/known-failures.txt";

/// The searches of CI. Each has a depth, and a depth for the sequences with a hurried step.
const SHORT_SEARCHES: [(Layout, Family, usize, usize); 8] = [
    (Layout::OneNode, Family::Releases, 3, 3),
    (Layout::OneNode, Family::Machines, 3, 3),
    (Layout::TwoManagers, Family::Releases, 3, 2),
    (Layout::TwoManagers, Family::Machines, 3, 2),
    (Layout::ManagerAndWorker, Family::Releases, 2, 2),
    (Layout::ManagerAndWorker, Family::Machines, 3, 2),
    (Layout::ThreeManagers, Family::Releases, 2, 2),
    (Layout::ThreeManagers, Family::Machines, 3, 2),
];

/// The number of new failures that are printed with their commands.
const TRANSCRIPTS_MAX: usize = 10;

#[derive(clap::Args)]
pub(crate) struct SequenceArgs {
    /// Repeat one sequence, such as `two-managers deploy+ power-cut:1`, and show what happens to each container
    #[arg(value_name = "LAYOUT STEP", conflicts_with_all = ["depth", "layout", "family"])]
    sequence: Vec<String>,
    /// Try all sequences of up to this many steps [default: the searches of CI]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=i64::from(STEPS_MAX)))]
    depth: Option<u8>,
    /// Hurry a step only in sequences of up to this many steps [default: the depth]
    #[arg(long, requires = "depth", value_name = "DEPTH")]
    hurried_depth: Option<u8>,
    /// Take only basic steps from the other family, and treat similar nodes as interchangeable, as CI does
    #[arg(long, requires = "depth")]
    basic: bool,
    /// Try only this many random sequences for each layout and family
    #[arg(long, requires = "depth", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    samples: Option<u32>,
    /// Use only this layout
    #[arg(long, value_enum)]
    layout: Option<Layout>,
    /// Use only this family
    #[arg(long, value_enum)]
    family: Option<Family>,
    /// Seed for the delays of messages and containers, and the first seed of the samples
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// File with the known failures
    #[arg(long, value_name = "FILE", default_value = KNOWN_FAILURES)]
    known: PathBuf,
}

pub(crate) fn short_searches() -> impl Iterator<Item = Search> {
    SHORT_SEARCHES.into_iter().map(|(layout, family, depth, hurried_depth)| Search {
        layout,
        family,
        depth,
        hurried_depth,
        is_basic: true,
        seed: 1,
    })
}

impl SequenceArgs {
    fn searches(&self) -> Vec<Search> {
        let mut searches = Vec::new();
        for mut search in short_searches() {
            search.seed = self.seed;
            if let Some(depth) = self.depth {
                search.depth = depth.into();
                search.hurried_depth = self.hurried_depth.unwrap_or(depth).min(depth).into();
                search.is_basic = self.basic;
            }
            if self.layout.is_none_or(|it| it == search.layout) && self.family.is_none_or(|it| it == search.family) {
                searches.push(search);
            }
        }
        searches
    }

    /// Returns `true` for the run of CI, which must reproduce every known failure.
    fn is_default(&self) -> bool {
        self.depth.is_none() && self.layout.is_none() && self.family.is_none() && self.seed == 1
    }
}

pub(crate) fn sequences(args: &SequenceArgs) -> anyhow::Result<ExitCode> {
    if !args.sequence.is_empty() {
        return replay(&args.sequence.join(" ").parse()?, args.seed);
    }

    let known = read_known(&args.known)?;
    let mut total = 0;
    let mut failures = Vec::new();
    for search in args.searches() {
        let began = Instant::now();
        let findings = match args.samples {
            Some(count) => search.sample(count as usize),
            None => search.run(),
        };

        let Search { layout, family, depth, hurried_depth, .. } = search;
        let seconds = began.elapsed().as_secs_f64();
        let count = findings.sequences;
        println!(
            "{layout:<18} {family} depth {depth} ({hurried_depth} if hurried): {count} sequences in {seconds:.0} s"
        );
        total += count;
        failures.extend(findings.failures);
    }

    println!("{total} sequences have run");
    let has_outdated_lines = report_known(&known, &failures, args.is_default());
    failures.retain(|failure| !known.iter().any(|pattern| pattern.matches(failure)));
    report_new(&mut failures)?;
    Ok(if failures.is_empty() && !has_outdated_lines { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub(crate) fn read_known(path: &Path) -> anyhow::Result<Vec<Pattern>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    Pattern::parse_list(&text).with_context(|| format!("cannot read {}", path.display()))
}

/// Prints the shortest example of each known failure. Returns `true` if one that must occur has not.
fn report_known(known: &[Pattern], failures: &[Failure], must_occur: bool) -> bool {
    let mut has_outdated_lines = false;
    for (place, pattern) in known.iter().enumerate() {
        let is_first_line = |failure: &&Failure| known.iter().position(|line| line.matches(failure)) == Some(place);
        let matching = failures.iter().filter(is_first_line);
        let count = matching.clone().count();
        match matching.min_by_key(|failure| failure.sequence.depth()) {
            Some(shortest) => println!("known: {pattern} ({count} times, as in `{}`)", shortest.sequence),
            None if must_occur => {
                println!("FIXED: {pattern} (delete this line from the known failures)");
                has_outdated_lines = true;
            }
            None => {}
        }
    }
    has_outdated_lines
}

/// Prints the failures that no shorter failure explains.
fn report_new(failures: &mut [Failure]) -> anyhow::Result<()> {
    failures.sort_by_key(|failure| (failure.sequence.depth(), failure.sequence.is_hurried()));
    let mut shortest: Vec<(Pattern, &Failure)> = Vec::new();
    for failure in &*failures {
        if !shortest.iter().any(|(pattern, _)| pattern.matches(failure)) {
            shortest.push((Pattern::of(failure), failure));
        }
    }

    for (place, (pattern, failure)) in shortest.iter().enumerate() {
        println!("\nFAILED: {pattern}\n  {}", failure.harm.text);
        if place < TRANSCRIPTS_MAX {
            for line in sequences::replay(&failure.sequence, failure.seed, false)?.transcript {
                println!("    {line}");
            }
        }
        let seed = if failure.seed == 1 { String::new() } else { format!("--seed {} ", failure.seed) };
        println!(
            "  to repeat it, run: cargo run --profile simulation -p shoal-simulations -- sequences {seed}{}",
            failure.sequence
        );
    }
    println!("{} new failures of {} kinds", failures.len(), shortest.len());
    Ok(())
}

fn replay(sequence: &Sequence, seed: u64) -> anyhow::Result<ExitCode> {
    let replay = sequences::replay(sequence, seed, true)?;
    for line in &replay.transcript {
        println!("{line}");
    }
    if replay.failures.is_empty() {
        println!("All rules hold.");
    }
    Ok(if replay.failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
