//! `shoal system` contains Docker's commands for a whole node, and the commands that remote clients run through SSH.

mod ssh_access;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, ensure};
use clap::Subcommand;
use shoal_api::SOCKET;
use shoal_client::{Client, ClientError};
use tokio::io::{self, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use super::format::FormatArgs;
use super::output::Output;
use super::{ClientCommand, disk, events, info};
use crate::remote::multiplex;
use crate::remote::session::READY;
use crate::remote::ssh::MESSAGE_PREFIX;
use crate::remote::standing::Standing;
use crate::remote::target::TargetArgs;

/// The link to the node's socket that `packaging/docker-socket` creates.
const SERVICE_LINK: &str = "/run/shoal-docker-socket";
const BUFFER_BYTES: usize = 64 << 10;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum SystemCommand {
    /// Show the disk usage of the images, containers, volumes and build cache on this node.
    Df(FormatArgs),
    /// Remove stopped containers, unused networks, untagged images and the build cache.
    Prune(disk::SystemPruneArgs),
    /// Show information about this node.
    Info(info::InfoArgs),
    /// Stream events of containers, images, services and nodes.
    Events(events::EventsArgs),
    /// Print the service's unit and helper files as shell variables, for the upgrade script.
    #[command(hide = true)]
    HostFiles,
    /// Set up this machine's SSH server for the keys of `shoal access`.
    #[command(subcommand)]
    SshAccess(ssh_access::SshAccessCommand),
    #[command(flatten)]
    Host(HostCommand),
}

/// The commands that always use the node on this machine.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum HostCommand {
    /// Connect standard input and output to the API of the node on this machine.
    ///
    /// `shoal -H ssh://HOST` and `docker -H ssh://HOST` run this command on the host. If the user has no permission
    /// to use the socket, the command tries `sudo` without a password.
    DialStdio {
        /// Carry many connections instead of one.
        #[arg(long, hide = true)]
        multiplex: bool,
    },
    /// Print the membership state of the node on this machine, for the installation script.
    #[command(hide = true)]
    State,
}

pub fn run(command: SystemCommand, target: &TargetArgs) -> anyhow::Result<ExitCode> {
    match command {
        SystemCommand::Df(format) => {
            super::with_node(target, async |client, output| disk::usage(&format, client, output).await)
        }
        SystemCommand::Prune(args) => {
            super::with_node(target, async |client, output| disk::prune_all(&args, client, output).await)
        }
        SystemCommand::HostFiles => {
            Output::new().verbatim(&super::machines::script::host_files())?;
            Ok(ExitCode::SUCCESS)
        }
        SystemCommand::Info(args) => super::run(ClientCommand::Info(args), target),
        SystemCommand::Events(args) => super::run(ClientCommand::Events(args), target),
        SystemCommand::SshAccess(command) => ssh_access::run(&command, &target.local_socket()?),
        SystemCommand::Host(command) => run_on_host(&command, &service_socket(&target.local_socket()?)),
    }
}

/// Finds the socket of the service. An SSH login does not have the service's `SHOAL_SOCKET` in its environment.
fn service_socket(socket: &Path) -> PathBuf {
    match std::fs::read_link(SERVICE_LINK) {
        Ok(linked) if socket == Path::new(SOCKET) && !socket.exists() => linked,
        _ => socket.to_owned(),
    }
}

fn run_on_host(command: &HostCommand, socket: &Path) -> anyhow::Result<ExitCode> {
    super::wait_for(async {
        let client = match Client::connect(socket).await {
            Err(error @ ClientError::Permission(_)) if !nix::unistd::geteuid().is_root() => {
                return run_with_sudo(command, socket).context(error);
            }
            client => client?,
        };

        match command {
            HostCommand::State => Output::new().line(&Standing::of(&client).await?.state.to_string())?,
            HostCommand::DialStdio { multiplex } => dial_stdio(socket, b"", *multiplex).await?,
        }
        Ok(ExitCode::SUCCESS)
    })
}

fn run_with_sudo(command: &HostCommand, socket: &Path) -> anyhow::Result<ExitCode> {
    let words: &[&str] = match command {
        HostCommand::State => &["state"],
        HostCommand::DialStdio { multiplex: false } => &["dial-stdio"],
        HostCommand::DialStdio { multiplex: true } => &["dial-stdio", "--multiplex"],
    };

    let mut sudo = Command::new("sudo");
    sudo.arg("-n").arg(std::env::current_exe()?).arg("system").args(words).arg("--socket").arg(socket);
    ensure!(sudo.status().is_ok_and(|status| status.success()), "sudo without a password failed too");
    Ok(ExitCode::SUCCESS)
}

/// Connects standard input and output to a socket. Each connection starts with `greeting`.
async fn dial_stdio(socket: &Path, greeting: &[u8], is_multiplexed: bool) -> anyhow::Result<()> {
    if !is_multiplexed {
        return Ok(relay(multiplex::connect(socket, greeting).await?).await?);
    }

    Output::new().line(&format!("{MESSAGE_PREFIX}{READY}"))?;
    match multiplex::serve(io::join(io::stdin(), io::stdout()), socket, greeting).await {
        // An I/O error means that the client has disconnected.
        Err(error) if !error.is_io() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Relays one connection until the node closes it. The end of the input closes only the sending direction.
async fn relay(node: UnixStream) -> io::Result<()> {
    let (reader, mut writer) = node.into_split();
    tokio::spawn(
        async move { io::copy_buf(&mut BufReader::with_capacity(BUFFER_BYTES, io::stdin()), &mut writer).await },
    );

    let mut output = io::stdout();
    let copied = io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, reader), &mut output).await;
    output.flush().await?;
    match copied {
        // If the node left input unread, the socket reports a reset after the last output.
        Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(error),
        _ => Ok(()),
    }
}
