//! `shoal conflicts`: objects that were written on several nodes at once, with authors and times.

use std::process::ExitCode;

use clap::Args;
use shoal_api::status::{ConcurrentWrite, Conflict};
use shoal_api::timestamp::rfc3339;

use super::output::Output;
use super::table::table;
use crate::client::Client;
use crate::commands::words::ago;

/// How to show conflicts.
#[derive(Debug, Args)]
pub struct ConflictsArgs {
    /// Print JSON, with all concurrent values.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(args: &ConflictsArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let conflicts: Vec<Conflict> = client.ask("/shoal/conflicts").await?;
    if args.json {
        output.json(&conflicts)?;
        return Ok(ExitCode::SUCCESS);
    }
    for line in table(["KIND", "NAME", "AUTHOR", "WRITTEN", "WHAT", "COUNTS"], &rows(&conflicts)) {
        output.line(&line)?;
    }
    if !conflicts.is_empty() {
        output.note(
            "a conflict ends when the object is written again, for example by `shoal service update`; one about a port, when \
             only one service publishes it",
        );
    }
    if conflicts.iter().any(|conflict| conflict.set_aside) {
        output.note("what is set aside was written on a manager after its demotion or removal; --json shows it, to write it anew");
    }
    Ok(ExitCode::SUCCESS)
}

fn rows(conflicts: &[Conflict]) -> Vec<[String; 6]> {
    let versions = |conflict: &Conflict| {
        let row = |(number, rival): (usize, &ConcurrentWrite)| {
            [
                conflict.kind.clone(),
                conflict.name.clone(),
                rival.author_name.clone().unwrap_or_else(|| rival.author.clone()),
                ago(Some(&rfc3339(rival.written_ms))),
                match &rival.service {
                    Some(service) => format!("service {service}"),
                    None => if rival.removed { "removed" } else { "written" }.to_owned(),
                },
                if conflict.set_aside {
                    "set aside"
                } else if number == 0 {
                    "yes"
                } else {
                    "no"
                }
                .to_owned(),
            ]
        };
        conflict.versions.iter().enumerate().map(row).collect::<Vec<_>>()
    };
    conflicts.iter().flat_map(versions).collect()
}
