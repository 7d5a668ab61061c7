//! Connects to the first of several hosts that responds.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use shoal_client::Client;

use super::host::SshHost;
use super::session::Session;
use super::ssh::{Exit, Prompts};

/// Time that a host gets before the next host is tried as well. It is longer than a usual login, so that consecutive
/// commands use the same host.
const HEAD_START: Duration = Duration::from_secs(2);

/// Returns a client for the first host that passes `check`, and the result of that check. Hosts that need a prompt
/// are tried last, one at a time.
pub(super) async fn connect<T>(
    hosts: &[SshHost],
    check: impl AsyncFn(&Client) -> anyhow::Result<T>,
) -> anyhow::Result<(Client, T)> {
    let attempt = async |host: &SshHost, prompts| {
        let client = Client::new(Arc::new(Session::connect(host, prompts).await?));
        let checked = check(&client).await?;
        anyhow::Ok((client, checked))
    };
    let attempt = &attempt;

    let mut untried = hosts.iter();
    let mut running = FuturesUnordered::new();
    let mut failures = Vec::new();
    loop {
        if let Some(host) = untried.next() {
            running.push(async move { (host, attempt(host, Prompts::Forbidden).await) });
        }
        match tokio::time::timeout(HEAD_START, running.next()).await {
            Ok(Some((_, Ok(connected)))) => return Ok(connected),
            Ok(Some((host, Err(error)))) => failures.push((host, error)),
            Ok(None) => break,
            Err(_) => {}
        }
    }

    let mut reasons = Vec::new();
    for (host, mut error) in failures {
        if error.downcast_ref().is_some_and(Exit::needs_prompt) {
            match attempt(host, Prompts::Allowed).await {
                Ok(connected) => return Ok(connected),
                Err(again) => error = again,
            }
        }
        reasons.push(format!("{host}: {error:#}"));
    }

    match reasons.as_slice() {
        [reason] => bail!("cannot use {reason}"),
        _ => bail!("no manager is available:\n  {}", reasons.join("\n  ")),
    }
}
