//! `shoal conflicts` lists the objects that were written concurrently on several nodes, with authors and times.

use std::process::ExitCode;

use clap::Args;
use shoal_api::status::Conflict;
use shoal_api::timestamp::rfc3339;
use shoal_client::Client;

use super::output::Output;
use super::table::table;
use crate::commands::words::ago;

#[derive(Debug, Args)]
pub struct ConflictsArgs {
    /// Print JSON that includes all conflicting values.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(args: &ConflictsArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let conflicts = client.conflicts().await?;
    if args.json {
        output.json(&conflicts)?;
        return Ok(ExitCode::SUCCESS);
    }

    output.lines(&table(["KIND", "NAME", "AUTHOR", "WRITTEN", "WHAT", "COUNTS"], &rows(&conflicts)))?;
    if !conflicts.is_empty() {
        output.note(
            "To resolve a conflict, write the object again, for example with `shoal service update`. To resolve a \
             port conflict, publish the port from only one service.",
        );
    }
    if conflicts.iter().any(|conflict| conflict.set_aside) {
        output.note(
            "Writes marked \"set aside\" were revoked because their manager had been demoted or removed. Run \
             `shoal conflicts --json` to see them, and repeat the writes that you want to keep.",
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns one row per write. The first write of a conflict is the one that applies.
fn rows(conflicts: &[Conflict]) -> Vec<[String; 6]> {
    let mut rows = Vec::new();
    for conflict in conflicts {
        for (index, write) in conflict.versions.iter().enumerate() {
            let change = match &write.service {
                Some(service) => format!("service {service}"),
                None if write.removed => "removed".to_owned(),
                None => "written".to_owned(),
            };
            let applies = match index {
                _ if conflict.set_aside => "set aside",
                0 => "yes",
                _ => "no",
            };
            rows.push([
                conflict.kind.clone(),
                conflict.name.clone(),
                write.author_name.clone().unwrap_or_else(|| write.author.clone()),
                ago(Some(&rfc3339(write.written_ms))),
                change,
                applies.to_owned(),
            ]);
        }
    }
    rows
}
