//! The `incidents` command runs every incident with many seeds.

#![expect(clippy::print_stdout, reason = "the command's output")]

use std::process::ExitCode;

use anyhow::ensure;
use shoal_simulations::incidents::{self, Findings};

#[derive(clap::Args)]
pub(crate) struct IncidentArgs {
    /// First seed
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Number of seeds
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..))]
    seeds: u16,
    /// Run the previous release on all nodes instead of the current core
    #[arg(long)]
    previous: bool,
    /// Only replace a machine this many times, and measure what each removed node leaves behind
    #[arg(long, value_name = "COUNT", conflicts_with = "previous", value_parser = clap::value_parser!(u16).range(1..))]
    replacements: Option<u16>,
}

pub(crate) fn incidents(args: &IncidentArgs) -> anyhow::Result<ExitCode> {
    ensure!(!args.previous || cfg!(feature = "previous"), "--previous needs a build with `--features previous`");
    if let Some(count) = args.replacements {
        println!("each of {count} removed nodes has left {} bytes", incidents::removals::measure(count.into())?);
        return Ok(ExitCode::SUCCESS);
    }

    let seeds: Vec<u64> = (args.first..=u64::MAX).take(args.seeds.into()).collect();

    let mut code = ExitCode::SUCCESS;
    for Findings { incident, harms } in incidents::run(&seeds, args.previous) {
        println!("{:>4} of {} seeds failed: {incident}", harms.len(), seeds.len());
        if let Some((seed, harm)) = harms.first() {
            println!("     seed {seed}: {harm}");
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}
