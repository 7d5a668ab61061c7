//! `shoal system ssh-access` connects this machine's sshd to the keys of `shoal access`.
//!
//! sshd runs `keys` as root to list the keys of the account. Each key has `connect` as its forced command.

use std::env;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Subcommand;
use shoal_api::access::{ACCOUNT, ACCOUNT_COMMENT, ACCOUNT_HOME, keys_socket};
use shoal_client::Client;
use tokio::time::timeout;

use crate::commands::output::Output;
use crate::commands::wait_for;
use crate::remote::ssh::quote;

/// A stuck daemon must not occupy sshd's few slots for logins.
const LIST_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum SshAccessCommand {
    /// Create the account `shoal`, and make sshd accept the cluster's keys for it.
    ///
    /// The Debian package and `shoal node add` run this command. It affects no other account.
    Enable,
    /// Remove the account and its sshd settings.
    Disable,
    /// Print the valid keys in the format of `authorized_keys`.
    #[command(hide = true)]
    Keys,
    /// Connect standard input and output to the API, with the role of a grant.
    #[command(hide = true)]
    Connect {
        /// ID of the grant.
        grant: String,
    },
}

pub(super) fn run(command: &SshAccessCommand, socket: &Path) -> anyhow::Result<ExitCode> {
    match command {
        SshAccessCommand::Enable => configure("enable", socket),
        SshAccessCommand::Disable => configure("disable", socket),
        SshAccessCommand::Keys => wait_for(print_keys(&super::service_socket(socket))),
        SshAccessCommand::Connect { grant } => wait_for(connect(grant, socket)),
    }
}

fn configure(action: &str, socket: &Path) -> anyhow::Result<ExitCode> {
    ensure!(nix::unistd::geteuid().is_root(), "this command changes accounts and sshd's settings: run it with sudo");

    let mut script = Command::new("sh");
    script.args(["-c", include_str!("ssh_access.sh"), "ssh-access", action]);
    script.env("account", ACCOUNT).env("comment", ACCOUNT_COMMENT).env("home", ACCOUNT_HOME);
    script.env("program", env::current_exe()?).env("socket", std::path::absolute(socket)?);
    Ok(if script.status().context("cannot run sh")?.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn print_keys(socket: &Path) -> anyhow::Result<ExitCode> {
    let client = Client::connect(socket).await?;
    let mut grants = timeout(LIST_TIMEOUT, client.grants()).await.context("the node does not respond")??;
    // If both sides of a partition have added the same key, sshd uses the first line.
    grants.sort_by_key(|grant| grant.role);

    let program = quote(&env::current_exe()?.to_string_lossy());
    let socket = quote(&socket.to_string_lossy());
    let mut output = Output::new();
    for grant in grants.iter().filter(|grant| !grant.expired) {
        if let Some(key) = &grant.ssh_key {
            let command = format!("exec {program} system ssh-access connect {} --socket {socket}", quote(&grant.id));
            output.line(&format!("restrict,command=\"{}\" {key}", command.replace('"', "\\\"")))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The client's own command is never run. It only selects the protocol.
async fn connect(grant: &str, socket: &Path) -> anyhow::Result<ExitCode> {
    let words = shlex::split(&env::var("SSH_ORIGINAL_COMMAND").unwrap_or_default()).unwrap_or_default();
    ensure!(
        words.iter().any(|word| word == "dial-stdio"),
        "this key only gives access to the API: use it with `shoal -H ssh://{ACCOUNT}@HOST` or Docker's client"
    );

    let is_multiplexed = words.iter().any(|word| word == "--multiplex");
    super::dial_stdio(&keys_socket(socket), format!("{grant}\n").as_bytes(), is_multiplexed).await?;
    Ok(ExitCode::SUCCESS)
}
