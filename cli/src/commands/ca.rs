//! `shoal ca` shows and rotates the root CA and the node certificates.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use shoal_api::ca::{Ca, Holder, Rotation};
use shoal_api::text::read_pem;
use shoal_api::timestamp::rfc3339;
use shoal_api::units::{duration, parse_duration};
use shoal_client::Client;

use super::examples;
use super::lock::{self, UnlockKeyArgs};
use super::output::Output;
use super::table::table;

/// How often the progress of a rotation is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum CaCommand {
    /// Show the root CA, the node certificates and the progress of a rotation.
    Show {
        /// Print only the root certificate, in PEM format.
        #[arg(long)]
        pem: bool,
    },
    /// Rotate the root CA.
    ///
    /// All node certificates and join tokens are replaced too. Tasks keep running.
    #[command(after_help = examples::CA_ROTATE)]
    Rotate(RotateArgs),
    /// Print a certificate signing request for an external CA.
    ///
    /// The private key stays in the cluster. Pass the signed certificate to `shoal ca rotate --ca-cert`.
    Request,
}

#[derive(Debug, Args)]
pub struct RotateArgs {
    /// PEM certificate of your own root or intermediate CA [default: generate a new root].
    #[arg(long, value_name = "FILE")]
    ca_cert: Option<PathBuf>,
    /// PEM private key for --ca-cert [default: the key of the last `shoal ca request`].
    #[arg(long, value_name = "FILE", requires = "ca_cert")]
    ca_key: Option<PathBuf>,
    /// Revoke the old root, all join tokens and the unlock key immediately, and make demotions and removals final. Use
    /// this flag if a key was stolen.
    #[arg(long)]
    distrust_old: bool,
    /// Exit immediately instead of waiting for the running nodes to get new certificates.
    #[arg(short, long)]
    detach: bool,
    /// Maximum time to wait. The rotation continues after a timeout.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "1m")]
    timeout: Duration,
}

pub(super) async fn run(command: CaCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        CaCommand::Show { pem: true } => output.text(client.ca().await?.pem.trim_end())?,
        CaCommand::Show { pem: false } => output.lines(&lines(&client.ca().await?))?,
        CaCommand::Request => output.text(client.create_ca_request().await?.trim_end())?,
        CaCommand::Rotate(args) => rotate(&args, client, output).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn rotate(args: &RotateArgs, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let certificate = args.ca_cert.as_deref().map(read_pem).transpose()?;
    let key = args.ca_key.as_deref().map(read_pem).transpose()?;
    let rotation = Rotation { certificate, key, distrust: args.distrust_old };
    output.stored(&client.rotate_ca(&rotation).await?);

    // Print the new unlock key before waiting. The wait may fail, and the old key no longer works.
    if args.distrust_old && client.ca().await?.autolock {
        output.line("The unlock key has changed.")?;
        let _ = lock::key(&UnlockKeyArgs::default(), client, output).await?;
    }

    let deadline = Instant::now() + args.timeout;
    loop {
        let ca = client.ca().await?;
        let has_pending_nodes = ca.nodes.iter().any(|node| node.up && !node.present);
        let is_retiring_old_root = ca.earlier > 0 && ca.nodes.iter().all(|node| node.present);
        if args.detach || !(has_pending_nodes || is_retiring_old_root) {
            output.clear_progress();
            output.line(&format!("The root is {}. {}", ca.subject, progress(&ca)))?;
            return Ok(output.line("The join tokens have changed. Run `shoal join-token` to print them.")?);
        }

        anyhow::ensure!(Instant::now() < deadline, "{} Run `shoal ca show` to follow the rotation.", progress(&ca));
        output.progress(&progress(&ca));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn progress(ca: &Ca) -> String {
    let total = ca.nodes.len();
    let renewed = ca.nodes.iter().filter(|node| node.present).count();
    let old = if ca.earlier > 0 { "; the old root is trusted until all nodes are renewed or removed" } else { "" };
    format!("{renewed} of {total} nodes have a certificate from the current root{old}.")
}

fn lines(ca: &Ca) -> Vec<String> {
    let date = |ms: u64| rfc3339(ms)[..16].replace('T', " ");
    let lifetime = duration(Duration::from_millis(ca.lifetime_ms));
    let mut lines = vec![
        format!("Root:          {}, until {}", ca.subject, date(ca.until_ms)),
        format!("SHA-256:       {}", ca.fingerprint),
        format!("Certificates:  valid for {lifetime}, renewed in the last third of that time"),
        format!("Autolock:      {}", if ca.autolock { "on" } else { "off" }),
    ];
    if ca.nodes.iter().any(|node| !node.present) {
        lines.push(format!("Rotation:      {}", progress(ca)));
    }

    let row = |node: &Holder| {
        let state = if node.up { "up" } else { "down" };
        let root = if node.present { "present" } else { "old" };
        [node.name.clone(), state.to_owned(), root.to_owned(), node.until_ms.map_or_default(date)]
    };
    lines.push(String::new());
    lines.extend(table(["NODE", "STATE", "ROOT", "VALID UNTIL"], &ca.nodes.iter().map(row).collect::<Vec<_>>()));
    lines
}
