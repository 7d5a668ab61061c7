//! `shoal ca`: the root, and the certificates of nodes.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use shoal_api::ca::{Ca, Holder, Rotation};
use shoal_api::text::read_pem;
use shoal_api::timestamp::rfc3339;
use shoal_api::units::{duration, parse_duration};

use super::lock::{self, UnlockKeyArgs};
use super::output::Output;
use super::table::table;
use crate::client::Client;

/// How often a rotation is looked at.
const LOOK: Duration = Duration::from_millis(100);

/// What to do about the root.
#[derive(Debug, Subcommand)]
pub enum CaCommand {
    /// Show the root, the certificates of nodes, and how far a rotation has come.
    Show {
        /// Print only the root's certificate, in PEM.
        #[arg(long)]
        pem: bool,
    },
    /// Replace the root, and with it the certificates of all nodes and the join tokens. Tasks run on.
    Rotate(RotateArgs),
    /// Print a request for a CA outside to sign; its key stays in the shoal. `ca rotate --ca-cert` takes the answer.
    Request,
}

/// How to rotate.
#[derive(Debug, Args)]
pub struct RotateArgs {
    /// Certificate in PEM of your own CA, root or intermediate [default: a new one].
    #[arg(long, value_name = "FILE")]
    ca_cert: Option<PathBuf>,
    /// Its key in PEM [default: that of the last `shoal ca request`].
    #[arg(long, value_name = "FILE", requires = "ca_cert")]
    ca_key: Option<PathBuf>,
    /// After a theft: end the old root, all tokens and the unlock key at once, and make demotions and removals final.
    #[arg(long)]
    distrust_old: bool,
    /// Do not wait for the nodes that are up.
    #[arg(short, long)]
    detach: bool,
    /// Wait for so long at most; the rotation goes on.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "1m")]
    timeout: Duration,
}

pub(super) async fn run(command: CaCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        CaCommand::Show { pem: true } => output.line(client.ask::<Ca>("/shoal/ca").await?.pem.trim_end())?,
        CaCommand::Show { pem: false } => {
            lines(&client.ask("/shoal/ca").await?).iter().try_for_each(|line| output.line(line))?
        }
        CaCommand::Request => output.line(client.post::<String>("/shoal/ca/request", &()).await?.trim_end())?,
        CaCommand::Rotate(args) => rotate(&args, client, output).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn rotate(args: &RotateArgs, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let [certificate, key] = [&args.ca_cert, &args.ca_key].map(|path| path.as_deref().map(read_pem).transpose());
    let rotation = Rotation { certificate: certificate?, key: key?, distrust: args.distrust_old };
    output.stored(&client.post("/shoal/ca", &rotation).await?);
    // Before the wait, which may fail: the key that the operator has kept opens nothing any more.
    if args.distrust_old && client.ask::<Ca>("/shoal/ca").await?.autolock {
        output.line("The unlock key has changed.")?;
        lock::key(&UnlockKeyArgs::default(), client, output).await?;
    }
    let until = Instant::now() + args.timeout;
    loop {
        let ca: Ca = client.ask("/shoal/ca").await?;
        let waits = |node: &Holder| node.up && !node.present;
        let is_ending = ca.earlier > 0 && ca.nodes.iter().all(|node| node.present);
        if args.detach || !ca.nodes.iter().any(waits) && !is_ending {
            output.clear_progress();
            output.line(&format!("The root is {}. {}", ca.subject, progress(&ca)))?;
            return Ok(output.line("The join tokens have changed: `shoal join-token` prints them.")?);
        }
        anyhow::ensure!(Instant::now() < until, "{} `shoal ca show` tells how it goes on", progress(&ca));
        output.progress(&progress(&ca));
        tokio::time::sleep(LOOK).await;
    }
}

fn progress(ca: &Ca) -> String {
    let (all, done) = (ca.nodes.len(), ca.nodes.iter().filter(|node| node.present).count());
    let old = if ca.earlier > 0 { "; the old root is trusted until all have, or are removed" } else { "" };
    format!("{done} of {all} nodes have their certificate by it{old}.")
}

fn lines(ca: &Ca) -> Vec<String> {
    let date = |ms: u64| rfc3339(ms)[..16].replace('T', " ");
    let mut lines = vec![
        format!("Root:          {}, until {}", ca.subject, date(ca.until_ms)),
        format!("SHA-256:       {}", ca.fingerprint),
        format!(
            "Certificates:  valid for {}, renewed in the last third",
            duration(Duration::from_millis(ca.lifetime_ms))
        ),
        format!("Autolock:      {}", if ca.autolock { "on" } else { "off" }),
    ];
    lines.extend((!ca.nodes.iter().all(|node| node.present)).then(|| format!("Rotation:      {}", progress(ca))));
    let row = |node: &Holder| {
        let words = [if node.up { "up" } else { "down" }, if node.present { "present" } else { "old" }];
        [node.name.clone(), words[0].to_owned(), words[1].to_owned(), node.until_ms.map(date).unwrap_or_default()]
    };
    lines.push(String::new());
    lines.extend(table(["NODE", "STATE", "ROOT", "VALID UNTIL"], &ca.nodes.iter().map(row).collect::<Vec<_>>()));
    lines
}
