//! `shoal join-token`: how another node joins.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{Args, ValueEnum};
use shoal_api::status::{Join, NewToken};
use shoal_api::units::parse_duration;

use super::output::Output;
use crate::client::Client;

/// How to print the token.
#[derive(Debug, Args)]
pub struct JoinTokenArgs {
    /// The role of the new node.
    #[arg(value_enum, default_value_t = Role::Manager)]
    role: Role,
    /// Replace the token of this role, and end those with bounds. Nodes that have joined stay.
    #[arg(long)]
    rotate: bool,
    /// Make a token of its own that is valid for so long, such as 1h. It is shown once.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    expires: Option<Duration>,
    /// Make a token of its own that admits so many machines. It is shown once.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    uses: Option<u32>,
    /// Print only the token.
    #[arg(short, long)]
    quiet: bool,
}

/// What a node may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Role {
    /// Accept commands, admit nodes, and run tasks.
    Manager,
    /// Run tasks.
    Worker,
}

pub(super) async fn run(args: &JoinTokenArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let (rotate, uses, valid_ms) = (args.rotate, args.uses, args.expires.map(|valid| valid.as_millis() as u64));
    let join: Join = match rotate || uses.is_some() || valid_ms.is_some() {
        true => {
            client
                .post("/shoal/join", &NewToken { manager: args.role == Role::Manager, rotate, valid_ms, uses })
                .await?
        }
        false => client.ask("/shoal/join").await?,
    };
    let (token, word) = match args.role {
        Role::Manager => (&join.manager, "manager"),
        Role::Worker => (&join.worker, "worker"),
    };
    let token = token.as_deref();
    let token = token.context("this node is a worker and has no tokens: ask a manager (`shoal node ls` shows them)")?;
    if args.quiet {
        output.line(token)?;
    } else {
        let command = join.command(token);
        output.line(&format!("To add a {word} to this shoal, run the following command on it:\n\n    {command}\n"))?;
    }
    Ok(ExitCode::SUCCESS)
}
