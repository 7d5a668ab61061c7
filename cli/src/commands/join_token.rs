//! `shoal join-token` prints the command that joins another machine to the cluster.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{Args, ValueEnum};
use shoal_api::status::NewToken;
use shoal_api::units::parse_duration;
use shoal_client::Client;

use super::output::Output;

#[derive(Debug, Args)]
pub struct JoinTokenArgs {
    /// Role of the new node.
    #[arg(value_enum, default_value_t = Role::Manager)]
    role: Role,
    /// Replace the token for this role and revoke tokens created with --expires or --uses. Existing nodes stay.
    #[arg(long)]
    rotate: bool,
    /// Create a separate token that expires after this time, such as 1h. The token is shown only once.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    expires: Option<Duration>,
    /// Create a separate token that admits this many nodes. The token is shown only once.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    uses: Option<u32>,
    /// Print only the token.
    #[arg(short, long)]
    quiet: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Role {
    /// Accepts commands, admits new nodes and runs tasks.
    Manager,
    /// Only runs tasks.
    Worker,
}

pub(super) async fn run(args: &JoinTokenArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let valid_ms = args.expires.map(|valid| valid.as_millis() as u64);
    let join = if args.rotate || args.uses.is_some() || valid_ms.is_some() {
        let request = NewToken { manager: args.role == Role::Manager, rotate: args.rotate, valid_ms, uses: args.uses };
        client.create_join_token(&request).await?
    } else {
        client.join_tokens().await?
    };

    let (token, word) = match args.role {
        Role::Manager => (&join.manager, "manager"),
        Role::Worker => (&join.worker, "worker"),
    };
    let token = token
        .as_deref()
        .context("this node is a worker and has no join tokens: run the command on a manager (see `shoal node ls`)")?;

    if args.quiet {
        output.line(token)?;
    } else {
        let command = join.command(token);
        output
            .text(&format!("To add a {word} to this cluster, run the following command on it:\n\n    {command}\n"))?;
        if let Some(note) = &join.note {
            output.note(note);
        }
    }
    Ok(ExitCode::SUCCESS)
}
