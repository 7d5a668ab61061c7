//! `shoal failover` controls when the work of missing nodes moves to other nodes.

use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use shoal_api::status::{FailoverDelay, TakenOver};
use shoal_api::units::parse_duration;
use shoal_client::Client;

use super::examples;
use super::output::Output;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum FailoverCommand {
    /// Confirm that the missing nodes are off, and take over all their work.
    ///
    /// A node without a majority cannot tell whether the others have failed or are only disconnected. If they are
    /// still running, this command makes jobs run twice and gives shares a second writer. It applies until
    /// the missing nodes return, also after a restart of this node, but not while another node is down.
    #[command(after_help = examples::FAILOVER_NOW)]
    Now,
    /// Show or set how long a node must be down before its tasks are replaced.
    #[command(after_help = examples::FAILOVER_DELAY)]
    Delay {
        /// The new delay, from 15s to 24h. The default of 0s replaces tasks at once.
        #[arg(value_parser = parse_duration)]
        duration: Option<Duration>,
    },
}

pub(super) async fn run(command: FailoverCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        FailoverCommand::Now => take_over(client, output).await?,
        FailoverCommand::Delay { duration } => delay(duration, client, output).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn take_over(client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let TakenOver { nodes, fenced } = client.fail_over().await?;
    if nodes.is_empty() {
        output.line("All nodes are up, so there is nothing to take over.")?;
        return Ok(());
    }

    output.line(&format!("Taking over the work of {}.", nodes.join(", ")))?;
    if !fenced.is_empty() {
        output.warning(format!("these fenced services still wait for a majority: {}", fenced.join(", ")));
    }
    Ok(())
}

async fn delay(duration: Option<Duration>, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    if let Some(duration) = duration {
        let seconds = duration.as_secs().saturating_add((duration.subsec_nanos() > 0).into());
        output.stored(&client.set_failover_delay(seconds).await?);
    }

    let FailoverDelay { seconds } = client.failover_delay().await?;
    output.line(&format!("{seconds}s"))?;
    Ok(())
}
