//! An SSH connection that carries the API connections of one command.

use anyhow::{Context, bail};
use tokio::net::UnixStream;
use tokio::sync::Mutex;

use super::host::SshHost;
use super::multiplex::Multiplexer;
use super::ssh::{Exit, Process, Prompts, RemoteCommand};

/// The message after which the remote command's input and output belong to the multiplexer.
pub const READY: &str = "ready";

#[derive(Debug)]
pub struct Session {
    pub host: SshHost,
    multiplexer: Multiplexer,
    process: Mutex<Process>,
}

impl Session {
    /// Logs in to a host and connects to its node. If `ssh` fails, the error is an [`Exit`].
    pub async fn connect(host: &SshHost, prompts: Prompts) -> anyhow::Result<Self> {
        let mut words = vec!["shoal", "system", "dial-stdio", "--multiplex"];
        if let Some(socket) = &host.socket {
            words.extend(["--socket", socket]);
        }

        match RemoteCommand::start(host, &words, b"", prompts).await {
            Ok(command) => Self::over(host.clone(), command).await,
            Err(exit) if exit.is_command_missing() => {
                bail!("shoal is not installed there, or not on the PATH: install it with `shoal node add {host}`")
            }
            Err(exit) if exit.message.contains("unrecognized subcommand") => {
                bail!("the host's version of shoal does not support SSH clients: upgrade it")
            }
            Err(exit) => Err(exit.into()),
        }
    }

    /// Takes over a command that has sent [`READY`].
    pub async fn over(host: SshHost, command: RemoteCommand) -> anyhow::Result<Self> {
        let multiplexer = Multiplexer::start(tokio::io::join(command.output, command.input)).await?;
        Ok(Self { host, multiplexer, process: Mutex::new(command.process) })
    }

    /// Opens a connection to the node's API.
    pub async fn open(&self) -> anyhow::Result<UnixStream> {
        self.multiplexer.open().await.context("cannot use the SSH connection")
    }

    /// Closes all connections and waits until the remote command exits.
    pub async fn finish(&self) -> Exit {
        self.multiplexer.close();
        self.process.lock().await.wait().await
    }
}
