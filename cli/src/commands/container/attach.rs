//! Starts a container in the foreground: forwards its streams and this process's signals, and returns its exit code.

use std::process::ExitCode;

use anyhow::{Context, bail};
use futures::{Stream, StreamExt};
use hyper::Method;
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};

use super::{control, path};
use crate::client::Client;
use crate::commands::messages::Messages;
use crate::commands::session::{Ending, Session, exit_code};

const FORWARDED_SIGNALS: [Signal; 6] =
    [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM, Signal::SIGUSR1, Signal::SIGUSR2];

/// Runs `shoal start --attach`.
pub(super) async fn start_existing(name: &str, interactive: bool, client: &Client) -> anyhow::Result<ExitCode> {
    let container: Value = client.get_json(&format!("{}/json", path(name))).await?;
    let id = container["Id"].as_str().context("the node did not return a container ID")?;
    let config = &container["Config"];

    let session = Session::new(interactive && config["OpenStdin"] == true, config["Tty"] == true)?;
    start(id, session, container["HostConfig"]["AutoRemove"] == true, client).await
}

/// Starts a container and stays attached until it exits or the user detaches.
pub(super) async fn start(id: &str, session: Session, auto_remove: bool, client: &Client) -> anyhow::Result<ExitCode> {
    // Attach and wait before the start, so that neither the first output nor a quick exit is missed.
    let path = path(id);
    let stdin = session.interactive;
    let stream = client.attach(&format!("{path}/attach?stream=1&stdout=1&stderr=1&stdin={stdin}")).await?;
    let condition = if auto_remove { "removed" } else { "next-exit" };
    let exit = Messages::new(client.open_with(Method::POST, &format!("{path}/wait?condition={condition}")).await?);

    let mut signals = signals()?;
    control(id, "start", client).await?;
    session.resize(&path, client).await;

    let forward_signals = async {
        while let Some(signal) = signals.next().await {
            // The request fails if the container has just exited.
            let _ = control(id, &format!("kill?signal={signal}"), client).await;
        }
        std::future::pending().await
    };
    let attached = async {
        match session.detachable().forward(stream, &path, client).await? {
            Ending::Detached => Ok(ExitCode::SUCCESS),
            Ending::Closed => wait(exit).await,
        }
    };

    tokio::select! {
        code = attached => code,
        never = forward_signals => never,
    }
}

async fn wait(mut exit: Messages) -> anyhow::Result<ExitCode> {
    let exit = exit.next().await?.unwrap_or_default();
    if let Some(message) = exit["Error"]["Message"].as_str().filter(|message| !message.is_empty()) {
        bail!("cannot wait for the container: {message}");
    }

    let code = exit["StatusCode"].as_i64().context("the exit code is unknown: check it with `shoal ps --all`")?;
    Ok(exit_code(code))
}

/// Installs handlers for the forwarded signals, and returns the signals as they arrive.
fn signals() -> std::io::Result<impl Stream<Item = Signal> + Unpin> {
    let mut streams = Vec::new();
    for forwarded in FORWARDED_SIGNALS {
        let mut handler = signal(SignalKind::from_raw(forwarded as i32))?;
        let arrivals = futures::stream::poll_fn(move |context| handler.poll_recv(context));
        streams.push(arrivals.map(move |()| forwarded));
    }
    Ok(futures::stream::select_all(streams))
}
