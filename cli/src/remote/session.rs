//! An SSH connection that carries the API connections of one command.

use anyhow::{Context, bail};
use axum::extract::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use shoal_client::transport::{Transport, exchange};
use shoal_client::{Client, ClientError};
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
            Err(exit) => Err(exit.into()),
        }
    }

    /// Takes over a command that has sent [`READY`].
    pub async fn over(host: SshHost, command: RemoteCommand) -> anyhow::Result<Self> {
        let multiplexer = Multiplexer::start(tokio::io::join(command.output, command.input)).await?;
        Ok(Self { host, multiplexer, process: Mutex::new(command.process) })
    }

    /// Closes all connections and waits until the remote command exits.
    pub async fn finish(&self) -> Exit {
        self.multiplexer.close();
        self.process.lock().await.wait().await
    }
}

impl Transport for Session {
    fn address(&self) -> String {
        self.host.to_string()
    }

    fn send(&self, request: Request) -> BoxFuture<'_, Result<Response, ClientError>> {
        Box::pin(async move {
            let opened = self.multiplexer.open().await.context("cannot use the SSH connection");
            let stream = opened.map_err(|error| self.connection_error(error.into()))?;
            exchange(stream, request).await.map_err(|error| self.connection_error(error.into()))
        })
    }
}

/// Returns the node's host, if the client reaches it through SSH.
pub fn ssh_host(client: &Client) -> Option<&SshHost> {
    client.transport::<Session>().map(|session| &session.host)
}
