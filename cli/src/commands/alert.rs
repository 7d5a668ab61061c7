//! `shoal alert` manages the webhooks that receive alerts.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use shoal_api::alerts::{AddReceiver, AlertFormat, ShownReceiver, URL_BYTES_MAX};
use shoal_api::units::parse_duration;
use shoal_client::Client;

use super::format::FormatArgs;
use super::output::Output;
use super::{examples, input, report};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum AlertCommand {
    /// Send alerts to a URL.
    ///
    /// An alert is sent when a service has too few running tasks, an update pauses, a job fails or misses its
    /// schedule, a node is down or has a problem, a disk is nearly full, or a certificate is missing or about to
    /// expire. Another message follows when the problem is resolved. The URL is stored like a secret, and is never
    /// shown again.
    #[command(after_help = examples::ALERT_ADD)]
    Add(AddArgs),
    /// List the receivers, with their unresolved alerts and their last error.
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        format: FormatArgs,
        /// Only show names.
        #[arg(short, long)]
        quiet: bool,
    },
    /// Remove receivers.
    #[command(visible_alias = "remove")]
    Rm {
        /// Names of the receivers.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Send a test alert from this node.
    Test {
        /// Names of the receivers [default: all].
        #[arg(value_name = "NAME")]
        names: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// Name of the receiver [default: the host name in the URL].
    #[arg(long)]
    name: Option<String>,
    /// Request format: json, slack, discord, mattermost or ntfy [default: detected from the URL, or else json].
    #[arg(long, value_name = "FORMAT")]
    format: Option<AlertFormat>,
    /// How long a problem must last before it is reported, or be absent before it is resolved [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    delay: Option<Duration>,
    /// URL of the webhook, or `-` to read it from standard input.
    url: String,
}

pub(super) async fn run(command: AlertCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        AlertCommand::Add(args) => add(args, client, output).await?,
        AlertCommand::Ls { format, quiet } => list(&format, quiet, client, output).await?,
        AlertCommand::Rm { names } => return remove(&names, client, output).await,
        AlertCommand::Test { names } => return test(names, client, output).await,
    }
    Ok(ExitCode::SUCCESS)
}

async fn add(args: AddArgs, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let url = if args.url == "-" { input::text(Path::new("-"), URL_BYTES_MAX)? } else { args.url };
    let delay_ms = args.delay.map(|delay| delay.as_millis() as u64);
    let request = AddReceiver { url, name: args.name, format: args.format, delay_ms };

    let added = client.add_alert_receiver(&request).await?;
    output.stored(&added.stored);
    output.line(&added.name)?;
    output.note(&format!("Run `shoal alert test {}` to check that alerts arrive.", added.name));
    Ok(())
}

async fn list(format: &FormatArgs, quiet: bool, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let receivers = client.alert_receivers().await?;
    if quiet {
        return Ok(output.lines(&names_of(receivers))?);
    }

    let row = |receiver: ShownReceiver| {
        let delay = format!("{:?}", Duration::from_millis(receiver.delay_ms));
        let firing = receiver.firing.len().to_string();
        [receiver.name, receiver.format, receiver.host, delay, firing, receiver.error.unwrap_or_default()]
    };
    let columns = [
        ("NAME", "Name"),
        ("FORMAT", "Format"),
        ("HOST", "Host"),
        ("DELAY", "Delay"),
        ("FIRING", "Firing"),
        ("ERROR", "Error"),
    ];
    format.table(columns, &receivers.into_iter().map(row).collect::<Vec<_>>(), output)
}

async fn remove(names: &[String], client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut status = ExitCode::SUCCESS;
    for name in names {
        match client.remove_alert_receiver(name).await {
            Ok(stored) => {
                output.stored(&stored);
                output.line(name)?;
            }
            Err(error) => status = report(&error.into()),
        }
    }
    Ok(status)
}

async fn test(mut names: Vec<String>, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    if names.is_empty() {
        names = names_of(client.alert_receivers().await?);
        anyhow::ensure!(!names.is_empty(), "there are no receivers: add one with `shoal alert add URL`");
    }

    let mut status = ExitCode::SUCCESS;
    for name in names {
        match client.test_alert_receiver(&name).await {
            Ok(()) => output.line(&format!("{name} has accepted the test alert"))?,
            Err(error) => status = report(&error.into()),
        }
    }
    Ok(status)
}

fn names_of(receivers: Vec<ShownReceiver>) -> Vec<String> {
    receivers.into_iter().map(|receiver| receiver.name).collect()
}
